"""Reads the client id from the first bytes of a connection, to choose the client's shard.

The CONNECT may still be incomplete. It is validated later, by the shard that serves the client.
"""

from typing import Final, NamedTuple

from broker_ext.wire.kinds import CONNECT

_NAME_SIZES: Final = (len("MQTT"), len("MQIsdp"))
_VERSIONS: Final = {3: 3, 4: 4, 5: 5, 0x83: 3, 0x84: 4}
"""The MQTT version by protocol level. A Mosquitto bridge sets the highest bit."""
_LENGTH_BYTES_MAX: Final = 4


class ConnectHead(NamedTuple):
    """The fields of a CONNECT that routing needs.

    client_id: is empty if the client sent no id or the packet is invalid. Any shard can then
        answer.
    version: the MQTT version, or 0 if unknown.
    """

    client_id: bytes
    version: int


_REFUSED: Final = ConnectHead(b"", 0)


def read_head(data: bytes | bytearray, connect_bytes_max: int) -> ConnectHead | None:
    """Parse the beginning of a CONNECT. Returns None if more bytes are needed.

    data: everything that the client has sent so far.
    connect_bytes_max: the size limit of a CONNECT. With that much data, the result is never None.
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
    """Parse up to the client id. Raises IndexError if data is missing, ValueError if invalid."""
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
