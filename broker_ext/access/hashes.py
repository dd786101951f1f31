"""The password hashes that `mosquitto_passwd` and `amqtt-durable passwd` write.

$6$SALT$DIGEST             SHA-512 of password and salt, in base64 (Mosquitto 1.x)
$7$ITERATIONS$SALT$DIGEST  PBKDF2 with SHA-512, in base64 (Mosquitto 2.x)
$argon2id$...              Argon2 in the PHC string format
"""

import hashlib
import hmac
import os
import re
from base64 import b64decode, b64encode
from typing import Final

from pwdlib.hashers.argon2 import Argon2Hasher

QUICK_ITERATIONS_MAX: Final = 1000
"""With up to this many iterations, PBKDF2 takes less time than a TLS handshake."""
MOSQUITTO_ITERATIONS: Final = 101
MOSQUITTO_SALT_BYTES: Final = 12
"""`mosquitto_passwd` 2.0 uses these iterations and this size of salt."""

_BASE64: Final = "[A-Za-z0-9+/]"
_MOSQUITTO: Final = re.compile(
    r"\$(?:6|7\$(?P<iterations>[1-9][0-9]{0,7}))"
    rf"\$(?P<salt>(?:{_BASE64}{{4}})+(?:{_BASE64}{{2}}==|{_BASE64}{{3}}=)?)"
    rf"\$(?P<digest>{_BASE64}{{86}}==)"
)
_UNPADDED_END: Final = rf"(?:{_BASE64}[AQgw]|{_BASE64}{{2}}[AEIMQUYcgkosw048])"
"""The last one or two bytes of base64 without padding. Argon2 demands that spare bits are zero."""
_COUNT: Final = "[1-9][0-9]{0,8}"
_ARGON2: Final = re.compile(
    rf"\$argon2(?:id|i|d)\$(?:v={_COUNT}\$)?m={_COUNT},t={_COUNT},p={_COUNT}"
    rf"\$(?={_BASE64}{{11}})(?:{_BASE64}{{4}})+{_UNPADDED_END}?"
    rf"\$(?={_BASE64}{{6}})(?:{_BASE64}{{4}})+{_UNPADDED_END}?"
)
SHA512_CRYPT: Final = re.compile(r"\$6\$(rounds=\d+\$)?[^$]{0,16}\$[./A-Za-z0-9]{86}")
"""The hash of crypt(3), which Python cannot verify. Old files of FileAuthPlugin have it."""
_OTHER_CRYPT: Final = re.compile(r"\$(1|2[abxy]|5|apr1|y)\$")
"""How the other usual hashes of crypt(3) and htpasswd begin."""


def describe_unknown(stored: str) -> str:
    """Say why a hash cannot be used, without quoting the hash."""
    if SHA512_CRYPT.fullmatch(stored) or _OTHER_CRYPT.match(stored):
        return (
            "the hash has a format of crypt(3), as from `openssl passwd` or `mkpasswd`, and not of "
            "Mosquitto: set the password again with `amqtt-durable passwd`"
        )
    return "the hash is not a complete $6$, $7$ or argon2 hash"


def quick_hash(password: bytes) -> str:
    """Return a $7$ hash. Such a hash protects only a password that is too random to be guessed."""
    salt = os.urandom(MOSQUITTO_SALT_BYTES)
    digest = hashlib.pbkdf2_hmac("sha512", password, salt, MOSQUITTO_ITERATIONS)
    return f"$7${MOSQUITTO_ITERATIONS}${b64encode(salt).decode()}${b64encode(digest).decode()}"


class Hashes:
    """Recognises and verifies hashes."""

    def knows(self, stored: str) -> bool:
        """Whether a hash is complete and of a known kind."""
        return bool(_MOSQUITTO.fullmatch(stored) or _ARGON2.fullmatch(stored))

    def is_quick(self, stored: str) -> bool:
        """Whether a hash is quick enough to be verified on the event loop."""
        parts = _MOSQUITTO.fullmatch(stored)
        return parts is not None and int(parts["iterations"] or 1) <= QUICK_ITERATIONS_MAX

    def verify(self, password: bytes, stored: str) -> bool:
        """Whether a password has this hash."""
        parts = _MOSQUITTO.fullmatch(stored)
        if parts is None:
            return self.verify_other(password, stored)
        salt = b64decode(parts["salt"])
        if parts["iterations"]:
            digest = hashlib.pbkdf2_hmac("sha512", password, salt, int(parts["iterations"]))
        else:
            digest = hashlib.sha512(password + salt).digest()
        return hmac.compare_digest(digest, b64decode(parts["digest"]))

    def verify_other(self, password: bytes, stored: str) -> bool:
        """Verify a hash that is neither $6$ nor $7$ of Mosquitto."""
        return Argon2Hasher().verify(password, stored)
