"""Makes the payload of a WebSocket frame available before the frame is complete.

websockets returns whole frames only. But the budget for uploads and a bridge's downloads need the
header of a large MQTT packet as soon as that header arrives.
"""

from typing import Final

_END_OF_HTTP: Final = b"\r\n\r\n"
_FIN: Final = 0x80
_CONTROL: Final = 0x08
_CONTINUATION: Final = 0x00
_MASKED: Final = 0x80
_MASK_BYTES: Final = 4
_SHORT_BYTES_MAX: Final = 125
_LENGTH_BYTES: Final = {126: 2, 127: 8}


class Fragmenter:
    """Turns each received part of a frame into a fragment (RFC 6455, 5.4).

    The HTTP handshake and valid control frames pass unchanged. The first fragment keeps the frame's
    opcode and flags, so websockets refuses an invalid frame without buffering the frame.
    """

    __slots__ = ("_fin", "_head", "_http", "_kind", "_left", "_mask")

    def __init__(self) -> None:
        self._http: bytes | None = b""
        """The last bytes of the HTTP request or response, or None after the handshake."""
        self._head = b""
        """The received part of the next frame's header."""
        self._left = 0
        """The missing bytes of the current frame."""
        self._kind: int | None = None
        """The opcode and reserved bits of the next fragment. None for an unchanged frame."""
        self._fin = 0
        self._mask = b""
        """The masking key, rotated to the next byte of the payload."""

    def feed(self, data: bytes) -> bytes:
        """Return what to hand to websockets in place of these bytes."""
        at = self._skip_http(data)
        parts, data = [data[:at]], self._head + data[at:]
        at, self._head = 0, b""
        while at < len(data):
            if self._left:
                part = data[at : at + self._left]
                at += len(part)
                parts += self._begin_fragment(len(part)), part
                continue
            second = data[at + 1] if at + 1 < len(data) else 0
            mask_at = 2 + _LENGTH_BYTES.get(second & ~_MASKED, 0)
            size = mask_at + (_MASK_BYTES if second & _MASKED else 0)
            head = data[at : at + size]
            at += size
            if len(head) < size:
                self._head = head
            else:
                parts.append(self._begin_frame(head, mask_at, len(data) - at))
        return b"".join(parts)

    def _skip_http(self, data: bytes) -> int:
        """Return how many of these bytes belong to the HTTP handshake."""
        if self._http is None:
            return 0
        read, end, frames = (self._http + data).partition(_END_OF_HTTP)
        self._http = None if end else read[-len(_END_OF_HTTP) :]
        return len(data) - len(frames)

    def _begin_frame(self, head: bytes, mask_at: int, received_bytes: int) -> bytes:
        """Note the header of a frame. Return the header if the frame passes unchanged."""
        self._left = int.from_bytes(head[2:mask_at]) if mask_at > 2 else head[1] & ~_MASKED
        if self._left <= received_bytes or (head[0] & _CONTROL and self._left <= _SHORT_BYTES_MAX):
            self._kind = None
            return head
        self._fin, self._kind, self._mask = head[0] & _FIN, head[0] & ~_FIN, head[mask_at:]
        return b""

    def _begin_fragment(self, size: int) -> bytes:
        """Return the header for the next ``size`` bytes of the payload."""
        self._left -= size
        if self._kind is None:
            return b""
        first, mask = self._kind | (0 if self._left else self._fin), self._mask
        shift = size % _MASK_BYTES
        self._kind, self._mask = _CONTINUATION, mask[shift:] + mask[:shift]
        code = size if size <= _SHORT_BYTES_MAX else 126 if size < 1 << 16 else 127
        length = size.to_bytes(_LENGTH_BYTES[code]) if code in _LENGTH_BYTES else b""
        return bytes((first, code | (_MASKED if mask else 0))) + length + mask
