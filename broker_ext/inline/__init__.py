"""Handlers and ``plugin.subscribe``: sessions for the program that the broker runs in.

- ``handlers`` declares a handler, and ``runner`` runs it, with ``calls`` and ``pause``.
- ``subscription`` is the iterator of ``plugin.subscribe``.
- Both read from a ``client``, which combines a session (``peer``, ``filters``) with the session's
  outbox queue (``retries``).
- ``sessions`` has all handlers and subscriptions of one broker.
- ``failures`` and ``unopened`` report to operators.
"""
