"""Keeps the credentials that the broker sends from one start to the next (P24).

Three restarts keep the options of the first start: that of an embedded cluster node, of a
``DurableBroker``, and of a shard. So they read new credentials only where a reload would
(``pending_edits``).

A shard's new process lacks the former credentials, so such a sink or bridge pauses. The logins for
NATS and for the proxy of ``jwt`` are then read anyway, because the shard cannot serve without them.
"""

import logging
from typing import TYPE_CHECKING, Any, Final

from broker_ext.config.settings import Settings
from broker_ext.plugin.access import AccessControl
from broker_ext.plugin.pending_edits import CLUSTER, JWT, PartKind, PendingEdits
from broker_ext.plugin.setup import BrokerSetup
from storage.system.clock import Clock

if TYPE_CHECKING:
    from broker_ext.access.signing_keys import SigningKeys
    from broker_ext.bridges.dialler import Dialler
    from broker_ext.sinks.destination import Destination

PAUSED: Final = (
    "paused, because the credentials have changed, and the configuration file is edited or "
    "missing: restart the broker to apply both changes together"
)

log = logging.getLogger("amqtt_durable")


class SentCredentials:
    """The credentials for one set of options. Call ``load`` at each start.

    edits: was created at the first start with these options, possibly in another process.
    senders: the destination of each sink. A standby also keeps and reloads them.
    diallers: the dialler of each bridge.
    nats_options: the login that a cluster node has read, or {} before it has.
    """

    def __init__(self, settings: Settings, edits: PendingEdits) -> None:
        self.settings = settings
        self.edits = edits
        self.senders: dict[str, Destination] = {}
        self.diallers: dict[str, Dialler] = {}
        self.nats_options: dict[str, Any] = {}
        self._signing_keys: list[SigningKeys] = []
        self._is_loaded = False

    def load(self, setup: BrokerSetup, access: AccessControl, clock: Clock) -> None:
        """Read the files of each part that has no pending edit. Raises StoreError, ValueError.

        Call this before ``access.start``, which logs in to proxies.
        """
        review = self.edits.review()
        refused = review.refusals
        sinks = {part.name: PAUSED for part in refused if part.kind is PartKind.SINK}
        bridges = {part.name: PAUSED for part in refused if part.kind is PartKind.BRIDGE}
        if self._is_loaded:
            for refusal in refused.values():
                log.warning("%s", refusal)
        senders = setup.load_senders(clock, paused=sinks)
        senders |= {name: one.renewed(clock) for name, one in self.senders.items() if name in sinks}
        diallers = setup.load_diallers(paused=bridges)
        diallers |= {name: one for name, one in self.diallers.items() if name in bridges}
        if self.settings.cluster is not None and not (CLUSTER in refused and self.nats_options):
            setup.check_cluster()
            self.nats_options = {}
        if JWT in refused:
            for keys, former in zip(access.signing_keys, self._signing_keys, strict=False):
                keys.proxy = former.proxy
        self.senders, self.diallers, self._signing_keys = senders, diallers, access.signing_keys
        self._is_loaded = True
        for line in self.edits.note_reloaded(review, failed=()):
            log.info("%s", line)
