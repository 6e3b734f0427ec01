"""The randomness and the time from which a response is made, so that another node can make the same response.

A response that may be continued elsewhere runs within `originating`. Its seeds, its ids, its creation time and the date
in its chat template then follow from one `ResponseOrigin`. Any other response draws its own.
"""

from __future__ import annotations

import hashlib
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from meshmoe.transport.messages import ResponseOrigin

_current = ContextVar[ResponseOrigin | None]("response_origin", default=None)


def response_origin() -> ResponseOrigin:
    """Return the origin of the response that this task is making. Outside `originating`, it is a new one."""
    return _current.get() or ResponseOrigin(secrets.token_bytes(16), int(time.time()))


@contextmanager
def originating(origin: ResponseOrigin | None) -> Iterator[None]:
    """Make the response in the block from ``origin``, unless that is None."""
    token = _current.set(origin)
    try:
        yield
    finally:
        _current.reset(token)


def derived_bytes(origin: ResponseOrigin, purpose: str, count: int) -> bytes:
    """Return up to 64 random bytes, which are the same for the same origin and purpose."""
    return hashlib.blake2b(purpose.encode(), key=origin.nonce, digest_size=count).digest()
