"""Reads a certificate's key, its end, and its subject as `openssl x509 -nameopt RFC2253` prints it.

Mosquitto's user names have this form, so ACLs and stored sessions depend on each character of it.
The form of the cryptography package differs: in the names of attributes, in the order within a
multi-valued RDN, and in escapes. That package also refuses some names that OpenSSL accepts, so
``with_utf8_names`` converts certificates and CRLs for that package.

    Certificate     SEQUENCE { TBSCertificate, ... }
    TBSCertificate  SEQUENCE { [0] version OPTIONAL, serial, algorithm, issuer, validity,
                               subject, key, ... }
    subject         SEQUENCE OF SET OF SEQUENCE { OBJECT IDENTIFIER, value }
"""

import ssl
from contextlib import suppress
from datetime import datetime
from typing import Final, NamedTuple

_VERSION_TAG: Final = 0xA0
_VALIDITY: Final = 3
_SUBJECT: Final = 4
_KEY: Final = 5
"""Places in the result of ``_fields``."""
_UTC_TIME: Final = 0x17
_CONSTRUCTED: Final = 0x20
_OCTET_STRING: Final = 0x04
_UTF8_STRING: Final = 0x0C
_SEQUENCE: Final = b"\x30"
_SET: Final = 0x31
_CONVERTED: Final = (0x13, 0x14)
"""PrintableString and T61String, in which OpenSSL accepts more characters than `cryptography`."""
_ENCODINGS: Final = {
    0x0C: "utf-8",  # UTF8String
    0x12: "latin-1",  # NumericString
    0x13: "latin-1",  # PrintableString
    0x14: "latin-1",  # T61String
    0x16: "latin-1",  # IA5String
    0x1C: "utf-32-be",  # UniversalString
    0x1E: "utf-16-be",  # BMPString
}
_SPECIAL: Final = b',+"\\<>;'


class _Element(NamedTuple):
    """One value in DER.

    tag: the type of the value.
    content: the bytes after the tag and the length.
    encoded: the whole element.
    """

    tag: int
    content: bytes
    encoded: bytes


def subject_of(der: bytes) -> str:
    """Return the subject of a certificate. Raises ValueError if the certificate is not DER."""
    try:
        subject = _fields(der)[_SUBJECT]
        return ",".join(_rdn(rdn) for rdn in reversed(_elements(subject.content)))
    except IndexError, ValueError:
        raise ValueError("the subject of the client certificate cannot be read") from None


def name_and_key(der: bytes) -> tuple[str, bytes]:
    """Return what identifies a CA, also after its certificate is renewed."""
    with suppress(IndexError, ValueError):
        return subject_of(der), _fields(der)[_KEY].encoded
    return "", der


def end_of(der: bytes) -> datetime:
    """Return when a certificate expires. Raises ValueError if the certificate is not DER."""
    try:
        _, end = _elements(_fields(der)[_VALIDITY].content)
        year = "%y" if end.tag == _UTC_TIME else "%Y"
        return datetime.strptime(end.content.decode(), f"{year}%m%d%H%M%S%z")
    except IndexError, ValueError:
        raise ValueError("the dates of the client certificate cannot be read") from None


def _fields(der: bytes) -> list[_Element]:
    """Return the fields of a TBSCertificate, from the serial on. Raises IndexError, ValueError."""
    (certificate,) = _elements(der)
    fields = _elements(_elements(certificate.content)[0].content)
    return fields[1:] if fields[0].tag == _VERSION_TAG else fields


def with_utf8_names(der: bytes) -> bytes:
    """Convert the names in a certificate or CRL to UTF8String, which `cryptography` can read.

    That package ignores the type of a string when comparing names. The result has an invalid
    signature. A part that is not DER stays unchanged.
    """
    with suppress(IndexError, ValueError, RecursionError):
        return b"".join(map(_in_utf8, _elements(der)))
    return der


def _in_utf8(element: _Element) -> bytes:
    tag, content, encoded = element
    if tag in _CONVERTED:
        tag = _UTF8_STRING
        try:
            content.decode()  # some CAs put UTF-8 into a T61String
        except UnicodeDecodeError:
            content = content.decode("latin-1").encode()
    elif tag == _SET:  # DER sorts a set by the encoding of its elements
        content = b"".join(sorted(map(_in_utf8, _elements(content))))
    elif tag & _CONSTRUCTED or (tag == _OCTET_STRING and content.startswith(_SEQUENCE)):
        content = with_utf8_names(content)  # an extension in an OCTET STRING may name the CA
    else:
        return encoded
    size = len(content)
    length = size.to_bytes((size.bit_length() + 7) // 8 or 1)
    return bytes([tag] if size < 0x80 else [tag, 0x80 | len(length)]) + length + content


def _elements(data: bytes) -> list[_Element]:
    """Split the content of a SEQUENCE or SET. Raises IndexError, ValueError."""
    elements = []
    at = 0
    while at < len(data):
        start, size = at + 2, data[at + 1]
        if size & 0x80:  # the other bits say how many bytes the length has
            start += size & 0x7F
            size = int.from_bytes(data[at + 2 : start])
        end = start + size
        if end > len(data):
            raise ValueError("an element is cut off")
        elements.append(_Element(data[at], data[start:end], data[at:end]))
        at = end
    return elements


def _rdn(rdn: _Element) -> str:
    return "+".join(_attribute(attribute) for attribute in reversed(_elements(rdn.content)))


def _attribute(attribute: _Element) -> str:
    identifier, value = _elements(attribute.content)
    oid = _dotted(identifier.content)
    name = _short_name(oid)
    if name is None or value.tag not in _ENCODINGS:
        return f"{name or oid}=#{value.encoded.hex().upper()}"
    return f"{name}={_escaped(value.content.decode(_ENCODINGS[value.tag]))}"


def _dotted(content: bytes) -> str:
    """Decode an OBJECT IDENTIFIER: numbers in base 128, the first of which stands for two."""
    numbers = []
    number = 0
    for byte in content:
        number = number << 7 | byte & 0x7F
        if not byte & 0x80:
            numbers.append(number)
            number = 0
    root = min(numbers[0] // 40, 2)
    return ".".join(map(str, [root, numbers[0] - 40 * root, *numbers[1:]]))


def _short_name(oid: str) -> str | None:
    """Return OpenSSL's name of an attribute, or None if OpenSSL does not know the attribute."""
    try:
        # the base class of ssl.Purpose is the only way to OpenSSL's table of names
        return ssl._ASN1Object(oid).shortname  # noqa: SLF001
    except ValueError:
        return None


def _escaped(text: str) -> str:
    data = text.encode()
    parts = []
    for at, byte in enumerate(data):
        if at == len(data) - 1:
            special = _SPECIAL + b" "
        elif at == 0:
            special = _SPECIAL + b" #"
        else:
            special = _SPECIAL
        if byte in special:
            parts.append("\\" + chr(byte))
        elif 0x20 <= byte < 0x7F:
            parts.append(chr(byte))
        else:
            parts.append(f"\\{byte:02X}")
    return "".join(parts)
