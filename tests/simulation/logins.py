"""The password file and the issuer of tokens, in a world whose clients have to log in."""

import jwt
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from broker_ext.access.hashes import quick_hash

PASSWORD = b"the confidential password"
"""The password of every user. It contains ``clients.SECRET``, so a leak into a log is noticed."""
_ISSUER, _AUDIENCE = "the issuer", "mqtt"
_KEY = Ed25519PrivateKey.from_private_bytes(bytes(32))


def token_of(user, expires_s):
    claims = {"iss": _ISSUER, "aud": _AUDIENCE, "sub": user, "exp": expires_s}
    return jwt.encode(claims, jwt.Key.load(_KEY, "EdDSA")).encode()


class LoginFiles:
    def __init__(self, directory):
        self._passwords = directory / "passwd"
        self._key = directory / "issuer.pub"

    def write(self, users):
        """Write both files, as an operator would with an editor."""
        stored = quick_hash(PASSWORD)
        written = self._passwords.with_suffix(".new")
        written.write_text("".join(f"{user}:{stored}\n" for user in users))
        written.replace(self._passwords)
        public = _KEY.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
        self._key.write_bytes(public)

    @property
    def options(self):
        """The broker's ``access`` options for these files."""
        tokens = {"key_file": str(self._key), "issuer": _ISSUER, "audience": _AUDIENCE}
        return {"password_file": str(self._passwords), "jwt": tokens, "allow_anonymous": False}
