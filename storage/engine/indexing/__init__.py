"""The index that lists, for each topic filter, the messages that its subscribers still need."""
