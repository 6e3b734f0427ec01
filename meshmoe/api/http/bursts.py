"""Keeps a burst of connections from delaying other clients, before any of its requests has been parsed.

Reading a request takes the event loop a millisecond, so one that arrives behind a batch job would wait for seconds.
During a burst, connections with the same key and user agent therefore begin one at a time, and all others at once.
The headers are only compared here, and not trusted. With TLS they cannot be seen, so all connections share one line.
"""

from __future__ import annotations

import re
import socket
from weakref import WeakValueDictionary

import trio

from meshmoe.core.token_bucket import TokenBucket

_BURST = 32
_USUAL_PER_S = 100.0
"""So many connections at once, and at this rate, are no burst."""

_INTERVAL_S = 0.002
"""The pause between two connections of one line. It leaves the event loop time to accept those behind them."""

_HEAD_BYTES = 4096
_HEAD_S_MAX = 0.05
"""A client that sends nothing for so long is not held back."""

_SENDER_HEADER = re.compile(rb"^(?:authorization|x-api-key|user-agent):.*", re.IGNORECASE | re.MULTILINE)


class BurstPacer:
    """Decides when the server begins to read each of its new connections."""

    def __init__(self) -> None:
        self._allowance = TokenBucket(_USUAL_PER_S, _BURST, trio.current_time())
        self._lines: WeakValueDictionary[tuple[bytes, ...], trio.StrictFIFOLock] = WeakValueDictionary()

    async def pace(self, connection: trio.socket.SocketType) -> None:
        """Return when a new connection may be read. None of its data is consumed.

        Raises:
            OSError, trio.ClosedResourceError: The connection has failed, or was closed meanwhile.
        """
        if self._allowance.try_take(1, trio.current_time()):
            return
        head = b""
        with trio.move_on_after(_HEAD_S_MAX):
            head = await connection.recv(_HEAD_BYTES, socket.MSG_PEEK)
        if not head:
            return
        sender = tuple(_SENDER_HEADER.findall(head.partition(b"\r\n\r\n")[0]))
        line = self._lines.setdefault(sender, trio.StrictFIFOLock())
        async with line:
            await trio.sleep(_INTERVAL_S)
