"""A Commander that knows what became of every command, also after its own crash.

    python commands.py PORT DEVICE...

sends "reboot" to cmd/DEVICE, and prints each outcome, first those that an earlier run left open.
On the broker's own host, `broker.send` is simpler. The broker needs

    plugins:
      amqtt.plugins.authentication.AnonymousAuthPlugin: {allow_anonymous: true}
      broker_ext.DurableSessionPlugin: {events: true, receipts: ["cmd/#"]}
"""

import sys
from pathlib import Path
from uuid import uuid4

from broker_ext.client import Commander

PREFIX = "commands.py-"  # other programs may keep their commands in the same journal

if __name__ == "__main__":
    journal = Path(__file__).with_suffix(".db")
    with Commander(journal, "127.0.0.1", int(sys.argv[1])) as commander:
        for device in sys.argv[2:]:
            commander.send(device, "reboot", id=f"{PREFIX}{uuid4()}", expiry=3600)
        for command in commander.commands():
            if command.id.startswith(PREFIX):
                print(command.device, commander.outcome(command.id), flush=True)
                commander.forget(command.id)
