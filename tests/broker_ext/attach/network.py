"""A broker in a thread, whose admin listener admits programs. The connections are real."""

import http.client
from contextlib import closing, contextmanager
from urllib.parse import urlencode, urlsplit

import trustme
import websockets.sync.client

from broker_ext import DurableBroker
from broker_ext.admin.client import call
from broker_ext.attach.greeting import RELEASE

TOKEN, NEW_TOKEN, ADMIN_TOKEN = (f"{name}-secret-0123456789abc" for name in ("old", "new", "admin"))
UPGRADE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "A" * 22 + "==",
}
QUERY = urlencode({"release": RELEASE, "purpose": "attach", "host": "web"})


class Site:
    """The files and the broker of one test. Programs have TOKEN, and trust ``authority``."""

    def __init__(self, folder, monkeypatch):
        self.folder, self.authority = folder, trustme.CA()
        self.tokens, self.admin_token = folder / "attach.token", folder / "admin.token"
        self.options = {}
        self.tokens.write_text(TOKEN)
        self.admin_token.write_text(ADMIN_TOKEN)
        self.authority.cert_pem.write_to_path(folder / "ca.pem")
        monkeypatch.setenv("AMQTT_DURABLE_CA_FILE", str(folder / "ca.pem"))
        monkeypatch.setenv("AMQTT_DURABLE_TOKEN", TOKEN)
        monkeypatch.delenv("AMQTT_DURABLE_TOKEN_FILE", raising=False)

    def certify(self, name="127.0.0.1", authority=None, **validity):
        """Write the listener's certificate, and return its options."""
        file, issued = self.folder / "server.pem", authority or self.authority
        issued.issue_cert(name, **validity).private_key_and_cert_chain_pem.write_to_path(file)
        return {"cert_file": str(file), "key_file": str(file)}

    @contextmanager
    def serving(self, config=..., **admin):
        files = {"token_file": str(self.admin_token), "attach_token_file": str(self.tokens)}
        self.server = DurableBroker(
            self.folder / "data",
            bind="127.0.0.1:0",
            config=config,
            durability="os",
            admin={"bind": "127.0.0.1:0", **files, **admin},
            **self.options,
        )
        with started(self.server):
            self.url = self.server.plugin.admin_listener.url
            yield self

    def program(self):
        return DurableBroker(attach=self.url)

    def ask(self, operation, **arguments):
        return call(self.folder / "data", operation, **arguments)

    def http(self):
        return closing(http.client.HTTPConnection(urlsplit(self.url).netloc, timeout=20))

    def status(self, token, path=f"/attach?{QUERY}", headers=UPGRADE):
        with self.http() as connection:
            connection.request("GET", path, headers={"Authorization": f"Bearer {token}", **headers})
            return connection.getresponse().status

    def websocket(self, **headers):
        return websockets.sync.client.connect(
            f"{self.url.replace('http', 'ws', 1)}/attach?{QUERY}",
            additional_headers={"Authorization": f"Bearer {TOKEN}", **headers},
            proxy=None,
        )


@contextmanager
def started(program):
    program.start_thread()
    try:
        yield program
    finally:
        program.stop_thread()
