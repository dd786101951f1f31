"""Observes the TLS records that the broker writes."""

SMALL_BYTES = 1400 + 17
"""The length of a small record. TLS 1.3 adds a type and an authentication tag to the content."""


def sent_records(socket):
    """Return a growing list with the length of each record that is written to a ``FairSocket``."""
    lengths, write = [], socket.write

    def observed(data):
        at = 0
        while at < len(data):
            lengths.append(int.from_bytes(data[at + 3 : at + 5]))
            at += 5 + lengths[-1]
        write(data)

    socket.write = observed
    return lengths
