"""Worlds of one broker inside a program with handlers: ``--kind handlers``.

script      draws the handlers, flawed messages, outages and deploys
program     the handlers' functions, which record each call
deployment  runs the program, and has the operator's further steps
attached    runs the program in a process of its own
fleet       runs its canaries, leftovers and processes without a database
fleet_script draws these processes
remote      runs the program on another host
links       the network to that host, and its faults
link_script draws these faults
calls       the recorded calls, grouped for the rules
rules       the oracle's rules for messages, their order, and outputs
crashes     the oracle's rules for postponed messages, and for the sweep at each start
cuts        the oracle's rule for calls that outlast their connection
kept_filters the oracle's rules for processes with different filters
answers     the oracle's rules for `message.publish`
reports     the oracle's rules for dead letters, `trace` and backlogs
exemptions  the sentences that allow exemptions from these rules
"""
