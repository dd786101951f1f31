"""How long messages stay in the history: limits, compaction, and the size of each backlog."""
