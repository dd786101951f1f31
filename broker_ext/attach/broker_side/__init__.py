"""What the broker's process runs for attached programs."""
