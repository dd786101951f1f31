"""The options: their declarations, their checks, and the files that they are read from."""
