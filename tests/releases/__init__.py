"""What earlier releases stored and offered keeps working. ``record.py`` makes the fixtures."""
