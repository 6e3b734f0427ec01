"""Flow control for a lane: a sender stays within a window of what its receiver has read.

ZeroMQ's own back-pressure (ZMQ_RCVHWM) is not safe. libzmq 4.3.5 stops reading a connection at that mark, and if the
connection then breaks, it aborts the process at the next ping that it sends or answers
(https://github.com/zeromq/libzmq/issues/4841). Any peer can send pings, so no socket has such a mark.

Instead, the sender puts a *marker* between its parcels, which states how much it has sent. The receiver writes each
marker back when it reads it, and keeps no state. A lost marker is harmless, because a later one replaces it.
"""

from __future__ import annotations

import struct

from meshmoe.core.messages import Lane

_WINDOW_BYTES = {Lane.CONTROL: 4 << 20, Lane.DATA: 16 << 20, Lane.BULK: 16 << 20}
"""How much may be unread. A smaller window slows a fast link with a long round trip: 16 MiB last 13 ms at 10 Gbit/s."""

_PARCEL_OVERHEAD_BYTES = 4096
"""What a parcel counts besides its size, so that the window also limits the number of small ones."""

_MARKERS_PER_WINDOW = 4

_MARKER = struct.Struct("<BQ")
"""A zero, which starts no sealed parcel, and the sender's position."""


def is_marker(message: memoryview) -> bool:
    """Return whether a message of one frame is a marker."""
    return len(message) == _MARKER.size and message[0] == 0


class Window:
    """The sender's account of one lane. Positions count the bytes of all parcels so far, with their overhead."""

    def __init__(self, lane: Lane) -> None:
        self._size_bytes = _WINDOW_BYTES[lane]
        self._sent = 0
        self._marked = 0
        self._read = 0

    @property
    def is_open(self) -> bool:
        """Whether another parcel may be sent, of any size."""
        return self._sent - self._read < self._size_bytes

    @property
    def needs_marker(self) -> bool:
        """Whether enough has been sent since the last marker."""
        return self._sent - self._marked >= self._size_bytes // _MARKERS_PER_WINDOW

    def count(self, size_bytes: int) -> None:
        """Record that a parcel has been sent."""
        self._sent += size_bytes + _PARCEL_OVERHEAD_BYTES

    def marker(self) -> bytes:
        """Return a marker for the current position."""
        return _MARKER.pack(0, self._sent)

    def note_marker(self) -> None:
        """Record that a marker has been sent."""
        self._marked = self._sent

    def confirm(self, marker: memoryview) -> None:
        """Record a marker that the receiver has written back."""
        _, position = _MARKER.unpack(marker)
        self._read = max(self._read, min(position, self._sent))

    def reset(self) -> None:
        """Forget what is unread, because its connection has ended."""
        self._read = self._sent
