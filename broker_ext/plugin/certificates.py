"""Loads the TLS files of a listener."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from pathlib import Path

from amqtt.contexts import ListenerConfig, ListenerType
from amqtt.errors import BrokerError

from broker_ext.access.tls import Tls
from broker_ext.config.access import ListenerAccess
from broker_ext.config.text_files import read_text


def check_options(listener: ListenerConfig, options: ListenerAccess) -> None:
    """Raise ValueError for an access option that cannot take effect on its listener."""
    of_tls = ("require_certificate", "crl_file", "key_password_file", "min_tls_version")
    given = [option for option in of_tls if getattr(options, option)]
    if listener.type == ListenerType.EXTERNAL:
        if given or options.proxy_from:
            raise ValueError("an external listener leaves TLS and proxies to the host program")
    elif listener.ssl:
        has_ca = listener.cafile or listener.capath or listener.cadata
        if (options.require_certificate or options.crl_file) and not has_ca:
            raise ValueError(f"{given[0]} needs a cafile or capath on the listener")
    else:
        for option in given:
            if option != "require_certificate" or not options.proxy_from:
                raise ValueError(f"{option} needs ssl: true on the listener")
        if options.user_from not in (None, "cn"):
            raise ValueError("a PROXY header carries only the common name: use user_from: cn")


def load_tls(
    create: Callable[[ListenerConfig], ssl.SSLContext],
    listener: ListenerConfig,
    options: ListenerAccess,
) -> Tls:
    """Read the certificate, key, CAs and CRL of a listener.

    The files are checked here first, because amqtt names no file in its errors, and asks the
    terminal for a pass phrase.

    create: amqtt's function that makes a context, which a subclass of its Broker may override.
    listener: amqtt's options of the listener.
    options: the listener's access options.
    Raises ValueError, which names the file.
    """
    certfile, keyfile = listener.certfile, listener.keyfile
    if certfile is None or keyfile is None:
        raise ValueError("ssl needs a certfile and a keyfile")
    context = _trusting(listener)
    is_encrypted = False

    def pass_phrase() -> str:
        nonlocal is_encrypted
        is_encrypted = True
        if not options.key_password_file:
            raise ValueError(f"{keyfile} is encrypted: give its pass phrase in key_password_file")
        return read_text(Path(options.key_password_file)).strip()

    try:
        context.load_cert_chain(certfile, keyfile, pass_phrase)
        return Tls(context if is_encrypted else create(listener), options)
    except ssl.SSLError as error:
        if is_encrypted and error.reason != "KEY_VALUES_MISMATCH":
            raise ValueError(f"{options.key_password_file} does not decrypt {keyfile}") from None
        raise ValueError(f"{certfile}, {keyfile}: no certificate and its key, in PEM") from None
    except (OSError, BrokerError) as error:
        raise ValueError(f"{certfile}, {keyfile}: {getattr(error, 'strerror', error)}") from None


def _trusting(listener: ListenerConfig) -> ssl.SSLContext:
    """Make a context that trusts the CAs of a listener, and none of the system."""
    where = listener.cafile or listener.capath or "cadata"
    try:
        context = ssl.create_default_context(
            ssl.Purpose.CLIENT_AUTH,
            cafile=listener.cafile,
            capath=listener.capath,
            cadata=listener.get("cadata"),
        )
    except ssl.SSLError:
        raise ValueError(f"{where}: expected CA certificates in PEM") from None
    except OSError as error:
        raise ValueError(f"{where}: {error.strerror}") from None
    context.verify_mode = ssl.CERT_OPTIONAL
    return context
