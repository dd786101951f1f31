"""Topic matching without I/O, used by both the store and the broker."""
