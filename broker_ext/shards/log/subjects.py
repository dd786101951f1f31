"""The names of the shared log in NATS."""

from storage.log.requests import StreamSubjects
from storage.log.servers import QUESTION


class SharedSubjects(StreamSubjects):
    """The stream of a shared log, and every subject that a shard uses.

    name: tells the brokers of one NATS account apart.
    """

    def __init__(self, name: str) -> None:
        super().__init__(f"SHARDS-{name}")
        self._prefix = f"shards.{name}"
        self.records = f"{self._prefix}.log.*"
        self.pushed = f"{self._prefix}.pushed"
        self.heartbeat = f"{self._prefix}.beat"
        self.bypass = f"{self._prefix}.bypass"
        self.quota_question = f"{self._prefix}.room.question"
        self.quota_answer = f"{self._prefix}.room.answer"
        api = [self.info, self.get, self.direct, self.create, self.update, self.purge]
        self.published = [f"{self._prefix}.>", *api, QUESTION]
        self.subscribed = [f"{self._prefix}.>", "_INBOX.>"]

    def records_of(self, index: int) -> str:
        """Return the subject of one shard's records."""
        return f"{self._prefix}.log.{index}"

    def questions_to(self, index: int) -> str:
        """Return the subject at which a shard is asked for its retained messages."""
        return f"{self._prefix}.question.{index}"

    def answers_to(self, index: int) -> str:
        """Return the subject at which a shard gets the answers to such questions."""
        return f"{self._prefix}.answer.{index}"
