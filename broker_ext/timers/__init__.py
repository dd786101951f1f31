"""What the broker publishes because time has passed. README.md has the reasons for the design.

delayed         the program's pending messages, in memory and in the store
release         publishes each pending message when it is due
listening       the clock of ``silence``, which stands still while the broker is unavailable
expired         reports the pending messages that expire instead
silence         reports the sources that have stopped publishing
silent_sources  keeps the reported sources, so that operators can list them
sleep           lets a task sleep until a broker time
"""
