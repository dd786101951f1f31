"""The steps of the feature ``followers``.

A follower accompanies the other steps of a script, and then has an episode of its own. At the end,
a second follower reads the whole history, which shows the oracle the offsets of skipped messages.
"""

from tests.simulation.plan import Step

FOLLOWER = "follower"
AUDITOR = "follower-of-all"
NO_RETAINED = 0x20


class FollowerScript:
    """Adds the followers to a finished ``Script``."""

    def __init__(self, script, sender):
        self.script, self.sender = script, sender
        self.add, self.maybe, self.chance = script.add, script.maybe, script.chance
        self.options = script.plan.options
        with_receipts = self.options.get("receipts", ())
        self.filters = [one for one in self.options["history_filters"] if one not in with_receipts]
        self.topics = [self.filters[0].replace("#", level) for level in "tu"]

    def write(self):
        script, has = self.script, self.script.has
        script.plan.clients[FOLLOWER] = self._traits()
        everything = [[name, 1 | NO_RETAINED] for name in self.filters]
        script.plan.clients[AUDITOR] = {"follows": everything, "previous": 100_000}
        self._accompany()
        moves = {
            self.return_to_backlog: 3,
            self.fall_behind: 3,
            self.fill_the_queue: 8 * (has("rules") or has("queues") or has("all_queues")),
            self.start_during_commit: 2,
            self.resume_during_commit: 2,
            self.kill: 3 * has("kills"),
            self.restore: 3 * has("restore"),
            self.deny: 3 * has("acl"),
            script.stop: has("stops"),
            script.disk: 2 * has("disk_faults"),
        }
        for move in self.chance.choices(list(moves), list(moves.values()), k=4):
            self.add(FOLLOWER, "follow")
            move()

    def _traits(self):
        chance = self.chance
        names = chance.choice([self.filters[:1], self.filters[:2], self.topics, self.topics[:1]])
        options = chance.choice([0, 1, 1, 1, 2]) | chance.choice([0, NO_RETAINED])
        return {
            "follows": [[name, options] for name in names],
            "previous": chance.choice([0, 0, 2, 100]),
            "window": chance.choice([0, 1, 4, 8, 8]),
        }

    def _accompany(self):
        steps = self.script.plan.steps
        for verb in ("follow", "follow", "follow", "hang_up"):
            steps.insert(self.chance.randrange(len(steps)), Step(0, FOLLOWER, verb, {}))

    # -------------------------------------------------------------------------------------- moves

    def return_to_backlog(self):
        self.script.leave(FOLLOWER, 0.1)
        self._publish_bursts()
        self.add(FOLLOWER, "connect", self.chance.choice([0, 0.1, 2.5, 8]))
        self._maybe_subscribe()
        self._publish(self.script.within_a_commit())

    def fall_behind(self):
        """The follower stops reading or acknowledging, at times for longer than ``retain_for``."""
        self._maybe_subscribe()
        self.add(FOLLOWER, "pace", 0.1, pace=self.chance.choice(["withholding", "deaf"]))
        self._publish_bursts()
        self.add(FOLLOWER, "pace", self.chance.choice([0.1, 0.1, 8]), pace="prompt")
        self.script.wait(self.chance.choice([0.1, 2.5]))

    def fill_the_queue(self):
        """Followed messages queue behind a denied or retained message, and newer ones arrive."""
        topic, other = self.topics
        if self.script.has("acl"):
            self.add("operator", "deny", 0.1, rules=[[FOLLOWER, other]])
        self.add(self.sender, "publish", 0.1, topic=other, retain=self.script.has("retained"))
        self.add(self.sender, "publish", 0, topic=topic, count=8, size=300)
        self.script.wait(0.2)
        self._maybe_subscribe()
        self.add(FOLLOWER, "pace", 0.1, pace="deaf")
        self.add(FOLLOWER, "follow", 0, previous=9)
        self.add(self.sender, "publish", 0.2, topic="plain/t", count=2)  # fills the window
        self.add(self.sender, "publish", 0, topic=topic, count=2)
        self.add(FOLLOWER, "pace", 0.1, pace="prompt")
        self.script.wait(0.2)

    def start_during_commit(self):
        self.script.wait(0.1)
        if self.maybe(0.5):
            self.add("operator", "disk", 0, state="STALLED", seconds=0.1)
        self._publish(0)
        previous = self.chance.choice([0, 0, 1, 3])
        self.add(FOLLOWER, "follow", self.script.within_a_commit(), previous=previous)
        self._publish(0.2)
        self.script.wait(0.1)

    def resume_during_commit(self):
        """One commit follows another, and the follower presents each new position at once."""
        commit_s = self.script.plan.speeds["commit_s"]
        self.add(FOLLOWER, "resume_after_messages", 0.1, count=12)
        for _ in range(12):
            self.add(self.sender, "publish", 0.7 * commit_s, topic=self.topics[0])
        self.script.wait(0.2)

    def kill(self):
        if self.maybe(0.5):
            packet = self.chance.choice(["SUBACK", "PUBLISH"])
            self.add("operator", "kill_after", 0.1, packet=packet, client=FOLLOWER)
            self.start_during_commit()
        else:
            self._publish()
            self.script.kill()
        self._publish(0.6)

    def restore(self):
        """After the restore, other messages get the offsets that the follower has passed."""
        self.add("operator", "back_up")
        self._publish()
        self.add("operator", "restore")
        self._publish(0.6)

    def deny(self):
        self.add("operator", "deny", rules=[[FOLLOWER, self.topics[1]]])
        self.return_to_backlog()
        if self.maybe(0.5):
            self.add("operator", "deny", rules=[])

    # -------------------------------------------------------------------------------------- parts

    def _maybe_subscribe(self):
        """Add a plain subscription, which shares the follower's queue and some of its topics."""
        if self.maybe(0.8) and "max_subscriptions" not in self.options:
            name = self.chance.choice(["+/t", "+/t", "+/u"])
            self.add(FOLLOWER, "subscribe", 0, filters=[[name, self.chance.choice([0, 1, 1, 2])]])

    def _publish_bursts(self):
        for _ in range(3):
            self._publish(self.chance.choice([0, 0.1]))

    def _publish(self, after_s=None):
        chance = self.chance
        message = {
            "topic": chance.choice(self.topics),
            "qos": 0 if self.maybe(0.3, "qos0") else chance.choice([1, 1, 2]),
            "count": chance.choice([1, 3, 6]),
            "size": chance.choice([0, 300]),
            "retain": self.maybe(0.4, "retained"),
        }
        if self.maybe(0.2, "expiry"):
            message["expiry_s"] = 2
        self.add(self.sender, "publish", after_s, **message)
