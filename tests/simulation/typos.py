"""An episode in which an edit of the ACL denies a subscription that has a backlog.

Random edits seldom meet a backlog, a visit and a correction in that order.
"""


def write_typo(script, sender):
    """Add the episode to a ``Script``, with a new device that has two subscriptions."""
    add, maybe, chance = script.add, script.maybe, script.chance
    who = f"denied{len(script.plan.steps)}"
    topic, other = f"cmd/{who}/orders", f"cmd/{who}-news"
    denied = chance.choice([topic, f"cmd/{who}/#"])
    script.plan.clients[who] = script.traits(who) | {"expiry_s": 3600}
    filters = [[denied, chance.choice([1, 2])], [other, 1]]

    def publish():
        for name in chance.sample([topic, topic, other], 2):
            qos = chance.choice([1, 2, 0 if script.has("qos0") else 1])
            add(sender, "publish", 0.05, topic=name, qos=qos, count=chance.choice([1, 3]))

    def restart():
        if maybe(0.2):
            add("operator", chance.choice(["kill", "stop"]), down_s=0.05)
            script.wait(1)

    add(who, "subscribe", 0.1, filters=filters)
    script.leave(who, 0.1)
    publish()
    script.wait(chance.choice([0.1, 2.2]))
    if maybe(0.3):  # the edit meets deliveries in flight
        add(who, "connect", 0)
    add("operator", "deny", chance.choice([0, 0.002, 0.1]), rules=[[who, denied]])
    script.wait(chance.choice([0.1, 2.2]))
    for _ in range(chance.choice([1, 2])):
        publish()
        add(who, "connect", 0.1)
        if maybe(0.4):
            add(who, "subscribe", chance.choice([0, 0.1]), filters=filters)
        script.wait(chance.choice([0.1, 2.6]))
        if maybe(0.5):
            script.leave(who, 0.1)
        restart()
    add("operator", "deny", 0.1, rules=[])
    publish()
    restart()
