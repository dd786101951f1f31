"""The token and the CA that the environment variables name.

No error quotes a value that may be a secret (P13).
"""

import os
import ssl
from functools import lru_cache
from typing import Final

from broker_ext.access.client_tls import client_context
from broker_ext.admin.attach_tokens import TOKEN_RULE, is_attach_token, read_attach_tokens
from broker_ext.admin.errors import CannotOperate
from broker_ext.config.text_files import BLANKS, existing_file

TOKEN: Final = "AMQTT_DURABLE_TOKEN"  # noqa: S105 - the name of a variable
TOKEN_FILE: Final = f"{TOKEN}_FILE"
CA_FILE: Final = "AMQTT_DURABLE_CA_FILE"
QUOTES: Final = ('"', "'")
REMOVE_QUOTES: Final = "remove the quotes, which `docker run --env-file` keeps"


def attach_token() -> str:
    """Return the first token. Raises CannotOperate.

    A file is read each time, so that a new token needs no restart.
    """
    if os.environ.get(TOKEN_FILE):  # no variable has it, because it may be the token itself (P13)
        try:
            return read_attach_tokens(existing_file(TOKEN_FILE, os.environ[TOKEN_FILE]))[0]
        except ValueError as error:
            fault = str(error)
        raise CannotOperate(f"the attach token cannot be read: {fault}{_quotes_in(TOKEN_FILE)}")
    if not _first_line(TOKEN):
        raise CannotOperate(
            f"set {TOKEN} to a line of the broker's admin.attach_token_file, or {TOKEN_FILE} to a "
            "copy of that file"
        )
    if not is_attach_token(_first_line(TOKEN)):
        raise CannotOperate(f"{TOKEN} must be {TOKEN_RULE}{_quotes_in(TOKEN)}")
    return _first_line(TOKEN)


def wrong_token_advice() -> str:
    """Return an addition to the broker's refusal. A token may really begin with a quote."""
    return "" if os.environ.get(TOKEN_FILE) else _quotes_in(TOKEN)


def tls_context() -> ssl.SSLContext:
    """Return the context for a broker, which follows changes of the CA. Raises CannotOperate."""
    try:
        if not os.environ.get(CA_FILE):
            return _context("", 0)
        file = existing_file(CA_FILE, os.environ[CA_FILE])
        return _context(str(file), file.stat().st_mtime_ns)
    except (OSError, ValueError) as error:
        raise CannotOperate(f"{error}{_quotes_in(CA_FILE)}") from None


def unknown_issuer_advice() -> str:
    """Return the cure for a certificate that no trusted CA has issued."""
    if os.environ.get(CA_FILE):
        return (
            f"the file of {CA_FILE} must have the CA that has issued the certificate, and the "
            "server must send each intermediate certificate"
        )
    return (
        f"for a private CA, set {CA_FILE} to that CA's certificate; for a public CA, the server "
        "must send each intermediate certificate"
    )


@lru_cache(maxsize=1)
def _context(ca_file: str, _modified_ns: int) -> ssl.SSLContext:
    return client_context(ca_file=ca_file, ca_option=CA_FILE)


def _first_line(variable: str) -> str:
    """Skip comments, because a platform may put a secret's whole file into the variable."""
    lines = (line.strip(BLANKS) for line in os.environ.get(variable, "").splitlines())
    return next((line for line in lines if line and not line.startswith("#")), "")


def _quotes_in(variable: str) -> str:
    is_quoted = _first_line(variable).startswith(QUOTES)
    return f" ({variable} begins with a quote: {REMOVE_QUOTES})" if is_quoted else ""
