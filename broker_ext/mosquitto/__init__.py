"""The import from Mosquitto.

conf         reads the directives of mosquitto.conf
volumes      maps the paths of a container to those of its host
directives   says which directives carry over
sections     sorts directives to the broker, its listeners, plugins and bridges
translation  is the result: our YAML, its files, and what is not carried over
translate    makes that result
security     finds the password file and the ACL of each listener
dynsec       reads dynamic-security.json
roles        turns the rules of its roles into an ACL file
bridges      converts the options of bridges
bridge_ids   finds their client ids, and so their queues
database     reads mosquitto.db
plan         turns a queue per client into one history with a position per session
writing      writes the plan to a new store
"""
