"""Posts to the example `webhook_receiver.py`, as the broker does."""

import json
import urllib.request
from datetime import UTC, datetime

from standardwebhooks import Webhook

SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"  # noqa: S105


def post_alert(port, number):
    """Post a signed alert with this number as its id and payload, and return the HTTP status."""
    body = json.dumps({"id": str(number), "topic": "alerts/1", "payload": str(number)})
    now = datetime.now(UTC)
    headers = {
        "Webhook-Id": str(number),
        "Webhook-Timestamp": str(int(now.timestamp())),
        "Webhook-Signature": Webhook(SECRET).sign(str(number), now, body),
    }
    request = urllib.request.Request(f"http://127.0.0.1:{port}", body.encode(), headers)
    with urllib.request.urlopen(request, timeout=10) as response:  # noqa: S310
        return response.status
