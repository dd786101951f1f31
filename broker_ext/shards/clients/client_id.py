"""Finds the client id in the first bytes of a connection. Whoever serves the client checks them."""

from __future__ import annotations

from typing import Final, NamedTuple

from broker_ext.wire.kinds import CONNECT

_NAME_SIZES: Final = (len("MQTT"), len("MQIsdp"))
_VERSIONS: Final = {3: 3, 4: 4, 5: 5, 0x83: 3, 0x84: 4}
"""By protocol level. A bridge of Mosquitto sets the highest bit."""
_LENGTH_BYTES_MAX: Final = 4


class ConnectHead(NamedTuple):
    """The beginning of a CONNECT.

    client_id: b"" = any shard can answer, because the id is empty or the packet will be refused.
    version: the MQTT version, 0 = not known.
    """

    client_id: bytes
    version: int


_REFUSED: Final = ConnectHead(b"", 0)


def read_head(data: bytes | bytearray, connect_bytes_max: int) -> ConnectHead | None:
    """Return the beginning of a CONNECT, None = more bytes are needed. Pure.

    data: all that the client has sent.
    connect_bytes_max: the largest CONNECT. With so many bytes the answer is never None.
    """
    end = connect_bytes_max
    try:
        if data[0] >> 4 != CONNECT:
            return _REFUSED
        size, at = _variable(data, 1)
        if at + size > end:
            return _REFUSED
        end = at + size
        return _read_body(data, at, end)
    except IndexError:
        return _REFUSED if len(data) >= end else None
    except ValueError:
        return _REFUSED


def _read_body(data: bytes | bytearray, at: int, end: int) -> ConnectHead | None:
    """Raises IndexError where the data ends, and ValueError."""
    size = data[at] << 8 | data[at + 1]
    if size not in _NAME_SIZES:
        return _REFUSED
    at += 2 + size
    version = _VERSIONS.get(data[at])
    if version is None:
        return _REFUSED
    at += 4  # level, flags, keep alive
    if version == 5:
        size, at = _variable(data, at)
        at += size  # properties
    stop = at + 2 + (data[at] << 8 | data[at + 1])
    if stop > end:
        return _REFUSED
    return ConnectHead(bytes(data[at + 2 : stop]), version) if stop <= len(data) else None


def _variable(data: bytes | bytearray, at: int) -> tuple[int, int]:
    """Return a Variable Byte Integer, and where it ends. Raises IndexError, ValueError."""
    value = 0
    for index in range(_LENGTH_BYTES_MAX):
        byte = data[at + index]
        value |= (byte & 127) << 7 * index
        if byte < 128:
            return value, at + index + 1
    raise ValueError("a length has more than four bytes")
