"""Keeps the credentials that the broker sends from one start to the next (P24).

An embedded cluster node restarts itself with the options of its first start. So that restart reads
new credentials only where a reload would (``pending_edits``).
"""

import logging
from pathlib import Path
from typing import TYPE_CHECKING, Any

from broker_ext.config.settings import Settings
from broker_ext.plugin.access import AccessControl
from broker_ext.plugin.pending_edits import CLUSTER, JWT, PartKind, PendingEdits, SendingPart
from broker_ext.plugin.setup import BrokerSetup
from storage.system.clock import Clock

if TYPE_CHECKING:
    from broker_ext.access.signing_keys import SigningKeys
    from broker_ext.bridges.dialler import Dialler
    from broker_ext.sinks.destination import Destination

log = logging.getLogger("amqtt_durable")


class SentCredentials:
    """The credentials for one set of options. Call ``load`` at each start.

    file: the configuration file of the options, if there is one.
    senders: the destination of each sink. A standby also keeps and reloads them.
    diallers: the dialler of each bridge.
    nats_options: the login that a cluster node has read, or {} before it has.
    """

    def __init__(self, settings: Settings, file: Path | None) -> None:
        self.settings = settings
        self.edits = PendingEdits(file, settings)
        self.senders: dict[str, Destination] = {}
        self.diallers: dict[str, Dialler] = {}
        self.nats_options: dict[str, Any] = {}
        self._signing_keys: list[SigningKeys] = []

    def load(self, setup: BrokerSetup, access: AccessControl, clock: Clock) -> None:
        """Read the files of each part that has no pending edit. Raises StoreError, ValueError.

        Call this before ``access.start``, which logs in to proxies.
        """
        review = self.edits.review()
        refused = review.refusals
        for refusal in refused.values():
            log.warning("%s", refusal)
        senders = {
            name: sender.renewed(clock)
            for name, sender in self.senders.items()
            if SendingPart(PartKind.SINK, name) in refused
        }
        diallers = {
            name: dialler
            for name, dialler in self.diallers.items()
            if SendingPart(PartKind.BRIDGE, name) in refused
        }
        senders |= setup.load_senders(clock, but=senders)
        diallers |= setup.load_diallers(but=diallers)
        if self.settings.cluster is not None and CLUSTER not in refused:
            setup.check_cluster()
            self.nats_options = {}
        if JWT in refused:
            for keys, former in zip(access.signing_keys, self._signing_keys, strict=False):
                keys.proxy = former.proxy
        self.senders, self.diallers, self._signing_keys = senders, diallers, access.signing_keys
        for line in self.edits.note_reloaded(review, failed=()):
            log.info("%s", line)
