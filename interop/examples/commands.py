"""A backend that knows what became of every command, from events and receipts alone.

    python commands.py PORT DEVICE...

sends "reboot" to cmd/DEVICE, prints each outcome, and ends when it has them all. The broker needs

    plugins:
      amqtt.plugins.authentication.AnonymousAuthPlugin: {allow_anonymous: true}
      broker_ext.DurableSessionPlugin: {events: true, receipts: ["cmd/#"]}

A real backend keeps ``outcomes`` in its database, and acknowledges a receipt after that commit.
"""

import json
import sys
import threading
import uuid

import paho.mqtt.client as mqtt
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties


class Backend:
    """outcomes: the receipt of each command that has ended, by its id."""

    def __init__(self, port):
        self.outcomes = {}
        self.changed = threading.Condition()
        self.client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "backend", protocol=mqtt.MQTTv5)
        self.client.reconnect_delay_set(1, 1)
        self.client.on_connect = self.on_connect
        self.client.on_message = self.on_message
        subscribed = threading.Event()
        self.client.on_subscribe = lambda *_: subscribed.set()
        persistent = Properties(PacketTypes.CONNECT)
        persistent.SessionExpiryInterval = 0xFFFFFFFF  # events wait for the backend
        self.client.connect("127.0.0.1", port, clean_start=False, properties=persistent)
        self.client.loop_start()
        subscribed.wait()  # nobody would keep the receipt of an earlier command

    def on_connect(self, client, *_):
        client.subscribe("$events/#", qos=2)

    def on_message(self, _client, _userdata, message):
        event = json.loads(message.payload)
        command = getattr(message.properties, "CorrelationData", None)
        if command is None:
            self.on_event(event)
            return
        with self.changed:
            self.on_receipt(command.decode(), event)
            self.changed.notify_all()

    def on_receipt(self, command, receipt):
        if receipt["event"] == "delivered" or command not in self.outcomes:
            self.outcomes[command] = receipt

    def on_event(self, event):
        if event["event"] in ("reset", "expired", "gap"):
            print(event["client_id"], event["event"], event["reason"])

    def send(self, device, payload):
        """Publish a command, and return its id. QoS 2 makes it one command whatever fails."""
        command = uuid.uuid4().hex
        properties = Properties(PacketTypes.PUBLISH)
        properties.CorrelationData = command.encode()
        self.client.publish(f"cmd/{device}", payload, qos=2, properties=properties)
        return command

    def wait(self, command, timeout=None):
        """Return the receipt of a command, or None if it has not ended in time."""
        with self.changed:
            self.changed.wait_for(lambda: command in self.outcomes, timeout)
            return self.outcomes.get(command)

    def close(self):
        self.client.disconnect()
        self.client.loop_stop()


if __name__ == "__main__":
    backend = Backend(int(sys.argv[1]))
    commands = {device: backend.send(device, "reboot") for device in sys.argv[2:]}
    for device, command in commands.items():
        receipt = backend.wait(command)
        print(device, receipt.get("reason", "delivered"))
    backend.close()
