"""The messenger, on every kind of transport."""

import pytest

from meshmoe.core.messages import Lane
from meshmoe.transport.base import UnreachableError
from meshmoe.transport.messages import LinkProbed
from meshmoe.transport.messenger import Messenger
from tests.transport.support import B, trio_test


@trio_test
async def test_after_the_transport_has_closed_peers_are_unreachable_on_every_lane(mesh):
    """The tasks that host local models outlive a transport, and must not end the node when they send."""
    message = LinkProbed(id=1)
    async with mesh.pair() as (a, _):
        messenger = Messenger(a)
        assert messenger.try_post(B, Lane.CONTROL, message)
    for lane in Lane:
        assert not messenger.try_post(B, lane, message)
        assert not messenger.post_at_once(B, message)
        with pytest.raises(UnreachableError):
            messenger.post(B, lane, message)
        with pytest.raises(UnreachableError):
            await messenger.send(B, lane, message)
