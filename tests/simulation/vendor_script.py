"""Adds the feature ``vendor`` to a finished script: a webhook with a backlog gets another URL."""

from tests.simulation.timers.script import AddedScript

NEW_URL = "http://vendor.invalid/"
NEW_TOPIC = "$due/vendor"


class VendorScript(AddedScript):
    """The new URL gets a filter of its own, or also keeps the former filter."""

    def write(self):
        hook = self.plan.options["sinks"]["hook"]
        topic = hook["filters"][0].replace("#", "hook")
        self.add("operator", "webhook", 4, answer=self.chance.choice(["down", "down", "failed"]))
        self.add(self.sender, "publish", 0.1, topic=topic, count=self.chance.choice([1, 3, 8]))
        filters = [NEW_TOPIC, *hook["filters"] * self.maybe(0.3)]
        edited = {"sinks": {"hook": hook | {"url": NEW_URL, "filters": filters}}}
        self.add("operator", "stop", 0.3, options=edited)
        self.add("operator", "webhook", 0.05, answer="accepted")
        if self.maybe(0.4):
            self.add("operator", "kill", 0, commits=self.chance.choice([2, 4, 6, 8]))
        self.add(self.sender, "publish", 1, topic=NEW_TOPIC)
        if self.maybe(0.4):
            self.fault()
        if filters == [NEW_TOPIC]:
            self.add("operator", "resend_all", 6, but=NEW_TOPIC)
