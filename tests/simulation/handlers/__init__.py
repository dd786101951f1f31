"""Worlds of one broker inside a program with handlers: ``--kind handlers``.

script      draws the handlers, flawed messages and outages
program     the handlers' functions, which record each call
deployment  runs the program, and has the operator's further steps
calls       the recorded calls, grouped for the rules
rules       the oracle's rules for messages, their order, and outputs
reports     the oracle's rules for dead letters, `trace` and backlogs
"""
