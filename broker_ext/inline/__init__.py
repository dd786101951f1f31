"""Handlers and ``plugin.subscribe``: sessions for the program that the broker runs in.

- ``handlers`` declares a handler, and ``runner`` runs each ``worker``, in ``topic_order`` if asked.
  ``calls`` calls the function, and ``decision`` says what follows, with the help of ``pause``.
  ``crashes`` finds a message that ends the process, and ``share`` gives retries their time.
- ``subscription`` is the iterator of ``plugin.subscribe``.
- Both read from a ``client``, which combines a session (``peer``, ``filters``, ``sequence``) with
  the session's outbox queue (``retries``, ``envelope``).
- ``sessions`` has all handlers and subscriptions of one broker.
- ``monitor``, ``status``, ``failures``, ``mistakes`` and ``unopened`` report to operators.
"""
