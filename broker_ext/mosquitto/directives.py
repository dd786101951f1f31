"""The directives of Mosquitto 1.6 to 2.1: what each applies to, or why it does not carry over."""

from typing import Final


def _by_name(reasons: dict[str, str]) -> dict[str, str]:
    return {name: reason for reason, names in reasons.items() for name in names.split()}


PLUGIN: Final = "Mosquitto's plugins do not run here"
_USER_AS_CLIENT_ID: Final = (
    "this broker keeps the client id that a device sends. Mosquitto has stored each session under"
    " the user name, so every device whose client id differs from its user name would miss its"
    " session, and %c in an ACL would be an id of the device's choice. Set the client id of these"
    ' devices to their user name, and add `client_ids: {"*": ["%u"]}` to the listener under'
    " `access`, which refuses any other id"
)

# Unsupported directives that do not restrict access, each with the explanation for the user.
HARMLESS: Final = _by_name(
    {
        "a bridge has no such option: see `amqtt-durable docs bridges`": """
            bridge_attempt_unsubscribe bridge_bind_address bridge_ciphers bridge_ciphers_tls1.3
            bridge_identity bridge_max_topic_alias bridge_receive_maximum bridge_reload_type
            bridge_tcp_keepalive bridge_tcp_user_timeout idle_timeout threshold
        """,
        "a bridge uses TLS 1.2 or newer": "bridge_tls_version",
        "a bridge needs no login on its own broker": "local_password local_username",
        "not needed: each message is stored before it is acknowledged": """
            autosave_interval autosave_on_changes
        """,
        "the log goes to stderr: see `serve --log-level` and `--log-format`": """
            connection_messages log_dest log_facility log_timestamp log_timestamp_format log_type
            websockets_log_level
        """,
        "set this in the service manager": "memory_limit pid_file user",
        "max_packet_bytes limits whole packets instead": "message_size_limit",
        "set max_connections on each listener": "global_max_clients global_max_connections",
        "OpenSSL's default suites of TLS 1.3 apply": "ciphers_tls1.3",
        "DHE suites are not offered": "dhparamfile",
        "Mosquitto ignores it in an included file": "include_dir",
        "there is no such option": """
            allow_duplicate_messages auth_plugin_deny_special_chars auto_id_prefix
            disable_client_cert_date_checks enable_control_api http_dir listener_auto_id_prefix
            max_inflight_bytes max_topic_alias_broker packet_buffer_size retain_expiry_interval
            retry_interval set_tcp_nodelay store_clean_interval tls_engine tls_engine_kpass_sha1
            tls_keyform upgrade_outgoing_qos websockets_headers_size
        """,
    }
)

RESTRICTING: Final = _by_name(
    {
        "the remote broker's certificate would not be checked by OCSP": "bridge_require_ocsp",
        "TLS-PSK is not supported": "psk_file psk_hint",
        "its clients would see the topics of all others": "mount_point",
        "clients could connect without a client id": "allow_zero_length_clientid",
        _USER_AS_CLIENT_ID: "use_username_as_clientid",
        "name the interface's address in `listener` instead": "bind_interface",
        "all MQTT versions would be accepted": "accept_protocol_versions",
        "pages of any origin could connect": "websockets_origin",
        "a retained message stays when its publisher loses access": "check_retain_source",
        "name the proxies in proxy_from: see `amqtt-durable docs tls`": """
            enable_proxy_protocol proxy_protocol_v2_require_tls
        """,
    }
)
"""Unsupported directives that restrict access. Dropping them would let clients do more."""

NO_RESTRICTION: Final = {
    "allow_zero_length_clientid": True,
    "bridge_require_ocsp": False,
    "check_retain_source": False,
    "proxy_protocol_v2_require_tls": False,
    "use_username_as_clientid": False,
}
"""For flags in RESTRICTING, the value that matches this broker's behaviour and needs no report."""

OF_LISTENER: Final = frozenset(
    """
    bind_address cafile capath certfile ciphers crlfile keyfile listener listener_allow_anonymous
    max_connections max_qos max_topic_alias port protocol require_certificate socket_domain
    tls_version use_identity_as_username use_subject_as_username
    """.split()  # noqa: SIM905
)
OF_SECURITY: Final = frozenset({"acl_file", "allow_anonymous", "password_file"})
"""These apply to one listener with `per_listener_settings true`, and otherwise to the broker."""
OF_BROKER: Final = frozenset(
    """
    clientid_prefixes max_inflight_messages max_keepalive max_packet_size max_queued_bytes
    max_queued_messages per_listener_settings persistence persistence_file persistence_location
    persistent_client_expiration queue_qos0_messages retain_available sys_interval
    """.split()  # noqa: SIM905
)
OF_BRIDGE: Final = frozenset(
    """
    address bridge_alpn bridge_cafile bridge_capath bridge_certfile bridge_insecure bridge_keyfile
    bridge_max_packet_size bridge_outgoing_retain bridge_protocol_version bridge_psk
    bridge_session_expiry_interval bridge_tls_use_os_certs cleansession connection
    keepalive_interval local_cleansession local_clientid notification_topic notifications
    notifications_local_only remote_clientid remote_password remote_username restart_timeout
    round_robin start_type topic try_private
    """.split()  # noqa: SIM905
)
OF_PLUGINS: Final = frozenset({"global_plugin", "plugin", "plugin_load", "plugin_use"})
PLUGIN_OPTIONS: Final = ("auth_opt_", "plugin_opt_")
ALIASES: Final = {
    "addresses": "address",
    "auth_plugin": "plugin",
    "clientid": "remote_clientid",
    "maximum_qos": "max_qos",
    "password": "remote_password",
    "retained_persistence": "persistence",
    "username": "remote_username",
}
