"""The planted faults follow the code that they change."""

import pytest

from tests.lab.planting import changed_function
from tests.lab.sim.engine.planted import FAULTS


@pytest.mark.parametrize("name", FAULTS)
def test_a_fault_changes_one_function(name):
    function, code = changed_function(*FAULTS[name])
    assert code.co_qualname == function.__code__.co_qualname
    assert code.co_freevars == function.__code__.co_freevars
