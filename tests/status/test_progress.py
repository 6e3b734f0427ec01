"""The line that sums up how far a mesh is with getting weights."""

import pytest

from meshmoe.status.progress import NodeProgress, mesh_progress

MIB = 1 << 20


@pytest.mark.parametrize(
    ("nodes", "line"),
    [
        (
            {"den": (900, 90, 1000), "pi": (100, 1, 24), "done": (0, 50, 48)},
            "1.05 GiB of 2.02 GiB at 91.0 MiB/s, about 2 min left, slowest: pi",
        ),
        ({"den": (900, 90), "stuck": (100, 0)}, "0.98 GiB to go at 90.0 MiB/s, slowest: stuck"),
        ({"alone": (900, 90)}, "900 MiB to go at 90.0 MiB/s, about 10 s left"),
    ],
)
def test_the_time_left_is_that_of_the_node_that_finishes_last(nodes: dict[str, tuple[int, ...]], line: str) -> None:
    assert (
        str(mesh_progress({name: NodeProgress(*(MIB * one for one in sizes)) for name, sizes in nodes.items()})) == line
    )


def test_a_mesh_that_lacks_nothing_has_no_line() -> None:
    assert mesh_progress({"den": NodeProgress(0, 5, 100)}) is None
