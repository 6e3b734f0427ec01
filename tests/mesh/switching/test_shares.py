"""Nodes divide a download among themselves from their reports alone."""

from hypothesis import given
from hypothesis import strategies as st

from meshmoe.core.expert_sets import indices_of
from meshmoe.mesh.switching.records import ModelRef, Preparation
from meshmoe.mesh.switching.shares import download_of, share_of

MODEL = ModelRef("ab" * 20, "m", "org/m", 1, None, 1, 100, 1000, 10, revision="c")
REPORTS = st.builds(
    Preparation,
    switch=st.just((1, "a")),
    capacity_bytes=st.integers(0, 1200),
    disk_bytes=st.none() | st.integers(0, 1200),
    can_download=st.sampled_from([True, True, False, None]),
)


@given(st.dictionaries(st.sampled_from("abcdefgh"), REPORTS, min_size=1))
def test_each_expert_is_downloaded_once_and_by_a_node_that_keeps_it(nodes: dict[str, Preparation]) -> None:
    able = [name for name, one in nodes.items() if one.can_download]
    parts = {name: indices_of(download_of(name, nodes, MODEL)) for name in nodes}
    assert sorted(number for part in parts.values() for number in part) == list(range(100 if able else 0))
    spaces = {name: one.space_bytes for name, one in nodes.items()}
    shares = {name: set(share_of(name, spaces, MODEL)) for name in able}
    for name, part in parts.items():
        assert not part or name in able
        assert all(number in shares[name] or not any(number in share for share in shares.values()) for number in part)


def test_nodes_that_can_each_hold_the_model_take_equal_parts() -> None:
    nodes = dict.fromkeys("abcd", Preparation((1, "a"), 1000, can_download=True))
    assert [download_of(name, nodes, MODEL).bit_count() for name in nodes] == [25] * 4
