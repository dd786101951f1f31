"""Load in the shape of a fleet: many persistent sessions, each with one message in flight."""
