"""Publishes events and receipts as MQTT messages under ``$events/``.

An event tells a backend what happened to a connection or session. A receipt tells whether a
subscriber acknowledged a message. Both are committed together with the change that they describe.

    service        creates the other parts, and connects them to a broker
    publisher      builds the topic and JSON of an event, and adds the event to the open batch
    presence       the events ``connected`` and ``disconnected``
    receipts       the receipts ``delivered`` and ``dropped``
    outcomes       records how each delivery ends, in the event loop
    reports        publishes events and receipts for data that the store has deleted
    receipt_pages  publishes the receipts of one report, a page at a time
    report_cache   keeps unpublished reports in memory
"""
