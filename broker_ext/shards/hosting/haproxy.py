"""The haproxy.cfg of a cluster with shards, which takes each client straight to its shard's owner.

Only the owner of a shard listens at the shard's own port, so a TCP check finds it. A client whose
id HAProxy cannot read, or whose shard has no owner, goes to any shard, which passes it on.
"""

from collections.abc import Sequence
from string import Template
from typing import Final

from broker_ext.config.shards import ShardSettings
from broker_ext.config.validation import BindAddress
from broker_ext.wire.home import FOLLOWER

_HEAD: Final = Template("""\
defaults
    mode tcp
    timeout connect 2s
    timeout client 10s
    timeout server 10s
    # Above the longest keep alive: the broker decides when a client is gone.
    timeout tunnel 28h
    timeout client-fin 10s
    option tcpka
    option redispatch 1
    # A shard and HAProxy admit each other by certificates of a CA that signs nothing else.
    default-server ssl verify required ca-file $ca crt $identity send-proxy-v2
    default-server check inter 500ms fall 3 rise 1 init-addr libc,none
    # A host that loses power closes no connection. Disconnect its devices, so that they reconnect.
    default-server on-marked-down shutdown-sessions

frontend mqtt
    # This accepts only IPv4. If this host has IPv6, change the address to ":::$port v4v6".
    bind :$port ssl crt $certificate ssl-min-ver TLSv1.2
    tcp-request inspect-delay 5s
    tcp-request content accept if { req.payload(0,0),mqtt_is_valid -m found }
    use_backend any if !{ $client_id,length gt 0 }
    acl follower $client_id -m beg $follower
$routes
    default_backend any
""")
_CLIENT_ID: Final = "req.payload(0,0),mqtt_field_value(connect,client_identifier)"


def haproxy_config(
    hosts: Sequence[str],
    shards: ShardSettings,
    *,
    port: int,
    backend_port: int,
    files: dict[str, str],
) -> str:
    """Return the configuration.

    port: where devices connect.
    backend_port: the port of the shards' listener for HAProxy.
    files: the paths of ``certificate`` for devices, and of ``identity`` and ``ca`` for the shards.
    """
    routes = ["    use_backend shard-0 if follower { nbsrv(shard-0) gt 0 }"]
    backends = []
    for index in range(shards.count):
        name = f"shard-{index}"
        is_at_home = f"{{ {_CLIENT_ID},crc32,mod({shards.count}) -m int {index} }}"
        routes.append(f"    use_backend {name} if {is_at_home} {{ nbsrv({name}) gt 0 }}")
        backends.append(_backend(name, hosts, backend_port + (index + 1) * shards.port_step))
    head = _HEAD.substitute(
        {name: _quoted(path) for name, path in files.items()},
        port=port,
        client_id=_CLIENT_ID,
        follower=FOLLOWER.decode(),
        routes="\n".join(routes),
    )
    return "\n".join([head, _backend("any", hosts, backend_port), *backends])


def _backend(name: str, hosts: Sequence[str], port: int) -> str:
    """Return a backend section. ``port`` makes the health check skip the TLS handshake."""
    servers = [
        f"    server host-{number} {BindAddress(host, port)} port {port}\n"
        for number, host in enumerate(hosts, start=1)
    ]
    return f"backend {name}\n{''.join(servers)}"


def _quoted(path: str) -> str:
    return "'{}'".format(path.replace("'", "'\\''"))
