"""The one calculation behind the verdicts of ``show``, ``model use`` and ``join``."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.core.errors import CapacityError
from meshmoe.memory.division import holdable_bytes, missing_bytes
from meshmoe.memory.needs import MemoryOffer, ModelNeeds

IQ = ModelNeeds(trunk_bytes=100, expert_bytes=1000, expert_bytes_max=10, compact_bytes=500)


@pytest.mark.parametrize(
    ("offer", "expected"),
    [
        (MemoryOffer(500), 700),  # 90% of the RAM, less the trunk, holds twice its size in compact experts
        (MemoryOffer(500, gpu_bytes=0), 350),  # a GPU needs them expanded
        (MemoryOffer(500, gpu_bytes=250), 500),  # and has a trunk of its own
        (MemoryOffer(500, reserved_bytes=100), 500),
        (MemoryOffer(5000, capacity_bytes=50), 100),
        (MemoryOffer(5000, gpu_bytes=5000, capacity_share=0.4), 400),
        (MemoryOffer(5000), 1000),
    ],
)
def test_what_a_node_holds_follows_its_devices_and_options(offer, expected):
    assert holdable_bytes(offer, IQ) == expected


@pytest.mark.parametrize(
    ("offer", "words"), [(MemoryOffer(99, capacity_bytes=50), "trunk"), (MemoryOffer(120), "one of")]
)
def test_a_node_needs_the_trunk_and_one_expert(offer, words):
    with pytest.raises(CapacityError, match=words):
        holdable_bytes(offer, IQ)


@given(st.lists(st.integers(0, 1000), max_size=5))
def test_a_model_fits_if_there_is_a_place_for_each_whole_expert(sizes):
    assert (missing_bytes(sizes, IQ) == 0) == (sum(size // 10 for size in sizes) >= 100)
