"""Events and receipts as messages under ``$events/``, each committed with what it reports.

service        makes the others, and connects them to a broker
publisher      topics and JSON, and the way into the open batch
presence       connected and disconnected
receipts       delivered and dropped
outcomes       the one exit of a delivery, for what happens in the event loop
reports        deleted sessions and dropped backlogs, for what happens in the store
receipt_pages  the receipts of one report
"""
