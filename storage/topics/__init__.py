"""Topic matching, for the store and the broker alike. Pure."""
