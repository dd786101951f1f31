"""Handlers and ``plugin.subscribe``: sessions for the program that the broker runs in.

handlers, runner, calls   a function that is called for each message
subscription              the iterator of ``plugin.subscribe``
client                    what both read from: a session, and the retries of its outbox queue
peer, filters             the session's side
retries                   the outbox queue's side
sessions                  all of the above for one broker
failures, unopened        what operators are told
"""
