"""A time limit leaves out further parameters before it leaves out a test function."""

from types import SimpleNamespace

from tests.time_limit import further_parameters

NAMES = ["a.py::one", *(f"{file}::many[{at}]" for file in ("a.py", "b.py") for at in range(3))]


def test_every_function_comes_first_once_and_no_test_is_lost():
    firsts = set()
    for seed in range(20):
        further = further_parameters([SimpleNamespace(nodeid=name) for name in NAMES], str(seed))
        first = [name for name in NAMES if name not in [item.nodeid for item in further]]
        assert [name.partition("[")[0] for name in first] == ["a.py::one", "a.py::many", "b.py::many"]
        assert len(further) == 4
        firsts.update(first)
    assert firsts == set(NAMES)
