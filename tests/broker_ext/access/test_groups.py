"""The key exchange group of a TLS 1.2 handshake, for different group orders in openssl.cnf.

The server is a subprocess, because OpenSSL reads its configuration only once.
"""

import os
import shutil
import socket
import subprocess
import sys

import pytest
import trustme

pytestmark = pytest.mark.thorough

CONFIGURATION = """\
openssl_conf = init
[init]
ssl_conf = ssl
[ssl]
system_default = tls
[tls]
Groups = {}
"""
SERVER = """\
import socket, ssl, sys
from broker_ext.access.tls import Tls
from broker_ext.config.access import ListenerAccess
context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
context.load_cert_chain(sys.argv[1])
Tls(context, ListenerAccess(), requests_certificate=False)
context.wrap_socket(socket.socket(fileno=0).accept()[0], server_side=True).recv(1)
"""


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
@pytest.mark.parametrize(
    ("host", "client"),
    [("P-384:P-256:X25519", "P-256:P-384"), ("X25519:P-256:P-384:P-521", "P-521:P-384:P-256")],
)
def test_p256_is_chosen_if_the_host_or_the_client_prefers_it(tmp_path, host, client):
    pem, configuration = tmp_path / "broker.pem", tmp_path / "openssl.cnf"
    trustme.CA().issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    configuration.write_text(CONFIGURATION.format(host))
    environment = os.environ | {"OPENSSL_CONF": str(configuration)}
    with socket.create_server(("127.0.0.1", 0)) as listening:
        address = f"127.0.0.1:{listening.getsockname()[1]}"
        server = subprocess.Popen(
            [sys.executable, "-c", SERVER, pem], stdin=listening, env=environment
        )
    try:
        dial = ["openssl", "s_client", "-tls1_2", "-groups", client, "-connect", address]
        shown = subprocess.run(
            dial, input="", capture_output=True, text=True, timeout=60, check=False
        )
    finally:
        server.kill()
        server.wait()
    assert "Temp Key: ECDH, prime256v1" in shown.stdout
