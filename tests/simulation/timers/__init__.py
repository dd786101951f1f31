"""The features ``delays`` (P22) and ``silence`` (P23).

script    adds their clients and steps to a finished script
devices   clients that return by themselves, and report periodically
program   the program's calls of ``publish(delay=)`` and ``cancel``

The rules are in ``oracle/delayed.py``, ``oracle/silence.py`` and ``handlers/timers.py``.
"""
