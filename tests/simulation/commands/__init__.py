"""The feature ``commands`` (P25).

script    adds its clients and steps to a finished script
locks     devices that reply to their commands
program   the program's calls of ``send``, ``cancel(id=)``, ``status``, ``outcome`` and ``reply``

The rules are in ``oracle/program_commands.py`` and ``oracle/command_calls.py``.
"""
