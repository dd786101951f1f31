"""Worlds of one broker inside a program with handlers: ``--kind handlers``.

script      draws the handlers, flawed messages, outages and deploys
program     the handlers' functions, which record each call
deployment  runs the program, and has the operator's further steps
calls       the recorded calls, grouped for the rules
rules       the oracle's rules for messages, their order, and outputs
crashes     the oracle's rules for postponed messages, and for the sweep at each start
answers     the oracle's rules for `message.publish`
reports     the oracle's rules for dead letters, `trace` and backlogs
exemptions  the sentences that allow exemptions from these rules
"""
