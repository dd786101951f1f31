"""What the process of an attached program runs."""
