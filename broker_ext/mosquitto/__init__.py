"""The import from Mosquitto.

conf        reads the directives of mosquitto.conf
directives  says which of them carry over
translate   turns those into our YAML, and lists the others
database    reads mosquitto.db
plan        turns a queue per client into one history with a position per session
writing     writes the plan to a new store
"""
