"""Which blocks come from where, and how standby copies are paced."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.core.errors import WireError
from meshmoe.engine.kvcache.store import Holdings, Layers
from meshmoe.sharing.remote.kv.plan import pack_runs, plan_copies, unpack_digests, unpack_runs
from meshmoe.transport.messages import CHUNK_BYTES

BLOCKS = 6
masks = st.lists(st.sampled_from([0, 0b001, 0b110, 0b011, 0b111, 0b111]), min_size=BLOCKS, max_size=BLOCKS)
holdings = st.builds(Holdings, masks, masks)
needed = st.tuples(st.integers(0, 7), st.integers(0, 7)).map(lambda pair: Layers(*pair))
"""`st.builds` would also draw the fields that have defaults."""


@given(needed, holdings, st.lists(holdings, max_size=3))
def test_a_plan_fetches_each_missing_layer_once_from_a_peer_that_has_it(layers, own, others):
    peers = dict(zip("abc", others, strict=False))
    count, copies = plan_copies(layers, own, peers, lambda _, mask: mask.bit_count() * CHUNK_BYTES // 4)
    after = Holdings(list(own.blocks), list(own.states))
    for copy in copies:
        for at in copy.blocks:
            assert at < count and copy.layers & peers[copy.peer][copy.state][at] & layers[copy.state] == copy.layers
            assert not after[copy.state][at] & copy.layers
            after[copy.state][at] |= copy.layers
    assert layers.reach([after]) == count == layers.reach([own, *others])


def test_a_prefix_ends_at_the_first_gap_and_at_a_snapshot():
    one, other = Holdings([1, 1, 1, 1, 1], [0, 4, 0, 0, 4]), Holdings([2, 2, 2, 0, 2], [0] * 5)
    assert Layers(3, 0).reach([one, other]) == 3
    assert Layers(3, 4).reach([one, other]) == 2
    assert Layers(3, 0).reach([one]) == Layers(3, 0).reach([]) == 0


@given(masks)
def test_holdings_survive_the_wire(held):
    assert unpack_runs(pack_runs(held), BLOCKS + 1) == [*held, 0]
    with pytest.raises(WireError):
        unpack_runs(pack_runs(held), BLOCKS - 1)


@pytest.mark.parametrize("payload", [[], [bytes(17)], [bytes(16), bytes(16)]])
def test_a_malformed_list_of_blocks_is_refused(payload):
    with pytest.raises(WireError):
        unpack_digests(payload)
