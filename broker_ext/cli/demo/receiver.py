"""A deliberately unreliable HTTP receiver for the demo's webhook, and its statistics."""

import hmac
import secrets
import threading
import time
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, Final, NamedTuple

from broker_ext.cli.demo.broker import HOST, DemoFailed, free_ports
from broker_ext.sinks.webhook import sign

SINK: Final = "alerts"
ALERTS: Final = "demo/alerts"
UNKNOWN: Final = b"an alert that the receiver does not know yet"
RETRY_AFTER_S: Final = 1


class WebhookRequest(NamedTuple):
    """A request, and the status of its response.

    at_s: When the request arrived, by the monotonic clock.
    """

    alert: bytes
    status: HTTPStatus
    at_s: float
    is_signed: bool


class WebhookReceiver:
    """An endpoint that is down until ``start``.

    The first request is answered with 429. The alert UNKNOWN is rejected once, with 400.
    """

    def __init__(self) -> None:
        self.requests: list[WebhookRequest] = []
        (self._port,) = free_ports(1)
        self._secret = secrets.token_hex(16).encode()
        self._server: HTTPServer | None = None

    def sinks(self, folder: Path) -> dict[str, Any]:
        """Write the secret into a folder, and return the broker's option `sinks`."""
        secret_file = folder / "webhook.secret"
        secret_file.write_bytes(self._secret)
        sink = {
            "type": "webhook",
            "filters": [ALERTS],
            "url": f"http://{HOST}:{self._port}/",
            "secret_file": str(secret_file),
            "body": "raw",
            "workers": 1,
            "retry": [1, 1, 1],
        }
        return {SINK: sink}

    def start(self) -> None:
        """Listen. Raises DemoFailed."""
        answer = self._answer

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                answer(self)

            def log_message(self, *_: object) -> None:
                pass

        try:
            self._server = HTTPServer((HOST, self._port), Handler)
        except OSError as error:
            raise DemoFailed(f"the webhook's receiver cannot listen: {error}") from error
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def stop(self) -> None:
        if self._server is not None:
            self._server.shutdown()
            self._server.server_close()

    def _answer(self, request: BaseHTTPRequestHandler) -> None:
        headers = request.headers
        alert = request.rfile.read(int(headers["content-length"]))
        signed = headers.get("webhook-id", ""), int(headers.get("webhook-timestamp", 0)), alert
        is_signed = hmac.compare_digest(
            sign([self._secret], *signed), headers.get("webhook-signature", "")
        )
        status = HTTPStatus.OK
        if not self.requests:
            status = HTTPStatus.TOO_MANY_REQUESTS
        elif alert == UNKNOWN and not _answered(self.requests, HTTPStatus.BAD_REQUEST):
            status = HTTPStatus.BAD_REQUEST
        self.requests.append(WebhookRequest(alert, status, time.monotonic(), is_signed))
        request.send_response(status)
        if status is HTTPStatus.TOO_MANY_REQUESTS:
            request.send_header("Retry-After", str(RETRY_AFTER_S))
        request.send_header("Content-Length", "0")
        request.end_headers()


def _answered(requests: Sequence[WebhookRequest], status: HTTPStatus) -> list[WebhookRequest]:
    return [one for one in requests if one.status is status]


@dataclass(frozen=True, slots=True)
class WebhookFacts:
    """The counts of alerts. The names are the keys of `--json`.

    waited: The backlog while the receiver was down.
    too_early: Requests that came before a Retry-After was over.
    reissued: This is 1 if the dead letter arrived in the end.
    poison_requests: Requests with the alert that became the dead letter.
    back_ms: The time from the receiver's return until the last ordinary alert arrived, or None if
        an ordinary alert was lost.
    """

    published: int
    acknowledged: int
    delivered: int
    lost: int
    delivered_again: int
    waited: int
    throttled: int
    too_early: int
    unsigned: int
    dead_letters: int
    reissued: int
    poison_requests: int
    back_ms: int | None

    def broken(self) -> list[str]:
        """Return a description of each broken promise."""
        counts = {
            "alerts lost": self.lost,
            "alerts never acknowledged": self.published - self.acknowledged,
            "alerts delivered again": self.delivered_again,
            "requests before Retry-After was over": self.too_early,
            "requests without a valid signature": self.unsigned,
        }
        reasons = [f"{count:,} {what}" for what, count in counts.items() if count]
        if self.dead_letters != 1:
            reasons.append(f"{self.dead_letters} dead letters instead of 1")
        return reasons


def judge_alerts(
    published: Collection[bytes],
    requests: Sequence[WebhookRequest],
    *,
    acknowledged: int,
    waited: int,
    dead_letters: int,
    returned_s: float,
) -> WebhookFacts:
    """Count what became of the alerts.

    returned_s: When the receiver began to listen.
    """
    accepted = _answered(requests, HTTPStatus.OK)
    delivered = Counter(one.alert for one in accepted)
    lost = set(published) - delivered.keys()
    throttled = _answered(requests, HTTPStatus.TOO_MANY_REQUESTS)
    last_s = max((one.at_s for one in accepted if one.alert != UNKNOWN), default=returned_s)
    return WebhookFacts(
        published=len(published),
        acknowledged=acknowledged,
        delivered=len(delivered),
        lost=len(lost),
        delivered_again=delivered.total() - len(delivered),
        waited=waited,
        throttled=len(throttled),
        too_early=sum(
            0 < one.at_s - asked.at_s < RETRY_AFTER_S for asked in throttled for one in requests
        ),
        unsigned=sum(not one.is_signed for one in requests),
        dead_letters=dead_letters,
        reissued=int(UNKNOWN in delivered),
        poison_requests=sum(one.alert == UNKNOWN for one in requests),
        back_ms=None if lost - {UNKNOWN} else round((last_s - returned_s) * 1000),
    )
