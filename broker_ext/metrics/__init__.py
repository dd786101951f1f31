"""What a broker records about itself: counters, events, node states, and limits for log lines."""
