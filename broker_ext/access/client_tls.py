"""The TLS context of every client: webhooks, key servers, bridges, NATS and attached programs.

``ssl.create_default_context`` verifies too strictly, so the flags are set explicitly. A
certificate may lack extensions that RFC 5280 demands, because many private CAs have no key usage,
including CAs that follow mosquitto-tls(7). Every certificate in the CA file is a trust anchor, even
an intermediate CA.
"""

import ssl
from collections.abc import Sequence
from pathlib import Path

from broker_ext.access.tls import explain_refused_key
from broker_ext.config.text_files import existing_file
from storage.system.paths import is_dir


def client_context(
    *,
    ca_file: str = "",
    ca_path: str = "",
    cert_file: str = "",
    key_file: str = "",
    check_hostname: bool = True,
    alpn: Sequence[str] = (),
    ca_option: str = "tls: ca_file",
) -> ssl.SSLContext:
    """Make a context that verifies the server, with TLS 1.2 or newer.

    ca_file: the CAs to trust, in PEM. Without it and ca_path, the system's CAs are trusted.
    ca_path: a directory of CAs to trust, as `openssl rehash` prepares it.
    cert_file: the client certificate in PEM, if any.
    key_file: the certificate's key without a pass phrase. If empty, the key is in cert_file.
    check_hostname: whether the server's certificate must name the host that was dialled.
    alpn: the protocol names to offer.
    ca_option: what errors call ``ca_file``.
    Raises ValueError, which names the option and the file that cannot be used.
    """
    files = {ca_option: ca_file, "tls: cert_file": cert_file, "tls: key_file": key_file}
    for option, path in files.items():
        if path:
            existing_file(option, path)
    context = _trusting(ca_option, ca_file, ca_path)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.check_hostname = check_hostname
    if cert_file:
        _load_certificate(context, cert_file, key_file)
    if alpn:
        context.set_alpn_protocols(alpn)
    return context


def tls_failure(error: BaseException | None) -> str:
    """Return OpenSSL's reason for an error or one of its causes, or "" if TLS has not failed."""
    reason = ""
    while error is not None:
        if isinstance(error, ssl.SSLError):  # aiohttp's subclasses lack the attributes
            found = getattr(error, "verify_message", None) or getattr(error, "reason", None)
            reason = found or type(error).__name__
        error = error.__cause__
    return reason


def _trusting(ca_option: str, ca_file: str, ca_path: str) -> ssl.SSLContext:
    try:
        is_usable = not ca_path or is_dir(Path(ca_path))
    except OSError as error:
        raise ValueError(f"tls: ca_path {ca_path}: {error.strerror}") from None
    if not is_usable:  # OpenSSL would only notice at the handshake
        raise ValueError(f"tls: ca_path {ca_path}: it is not a directory")
    try:
        return ssl.create_default_context(cafile=ca_file or None, capath=ca_path or None)
    except ssl.SSLError:
        raise ValueError(f"{ca_option} {ca_file}: no certificate in it") from None
    except OSError as error:
        raise ValueError(f"{ca_option} {ca_file}: {error.strerror}") from None


def _load_certificate(context: ssl.SSLContext, cert_file: str, key_file: str) -> None:
    where = "tls: cert_file, key_file " + ", ".join(filter(None, (cert_file, key_file)))
    try:
        # without a password OpenSSL would ask the terminal for one
        context.load_cert_chain(cert_file, key_file or None, password="")
    except ssl.SSLError as error:
        explain_refused_key(error, where)
        reason = "expected a certificate and its key, in PEM format and without a pass phrase"
        raise ValueError(f"{where}: {reason}") from None
    except OSError as error:
        raise ValueError(f"{where}: {error.strerror}") from None
