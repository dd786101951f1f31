"""The stored state of sessions, groups and sinks, and the size of their backlogs."""
