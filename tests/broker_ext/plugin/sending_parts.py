"""Options for each kind of part that sends credentials."""

PROXY = {"proxy": "http://old:3128", "proxy_auth_file": "secret"}
ISSUER = {"issuer": "i", "audience": "a", "jwks_url": "https://keys/", **PROXY}
HOOK = {"type": "webhook", "url": "https://old/path", "filters": ["a"]}
HUB = {"addresses": ["mqtts://old"], "topics": [{"pattern": "a"}], "username": "ann"}
BRIDGE_SINK = {"type": "bridge", "host": "old", "filters": ["a"], "username": "ann"}
PARTS = {
    "token": {"sinks": {"erp": HOOK | {"header_files": {"Authorization": "secret"}}}},
    "signature": {"sinks": {"erp": HOOK | {"secret_file": "secret"}}},
    "certificate": {"sinks": {"erp": HOOK | {"tls": {"cert_file": "secret"}}}},
    "proxy": {"sinks": {"erp": HOOK | PROXY | {"url": "https://vendor/"}}},
    "bridge sink": {"sinks": {"erp": BRIDGE_SINK | {"password_file": "secret"}}},
    "bridge": {"bridges": {"hub": HUB | {"password_file": "secret"}}},
    "bridge certificate": {"bridges": {"hub": HUB | {"tls": {"cert_file": "secret"}}}},
    "cluster": {
        "cluster": {"name": "a", "servers": ["nats://u:path@old"], "credentials": "secret"}
    },
    "jwt": {"access": {"jwt": ISSUER}},
    "jwt of a listener": {"access": {"listeners": {"default": {"jwt": ISSUER}}}},
}
