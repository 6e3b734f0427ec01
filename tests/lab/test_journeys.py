"""A completion is followed to a peer and back, and a placement decision to the expert that moves."""

import pytest
import trio

from meshmoe.lab.journeys import COMPLETION, DECISION, watch_journeys


@pytest.mark.slow
def test_both_journeys_are_followed_to_their_ends(tmp_path):
    files = trio.run(watch_journeys, tmp_path)
    assert {
        "api/openai/completions.py",
        "engine/scheduler/scheduler.py",
        "sharing/remote/client.py",
        "sharing/remote/server.py",
    } <= set(files[COMPLETION])
    assert {"mesh/placement/planner.py", "mesh/custody/machine.py", "engine/backends/expert_pool.py"} <= set(
        files[DECISION]
    )
    assert not any(path.startswith(("mesh/custody/", "lab/")) for path in files[COMPLETION])
    assert not any(path.startswith(("mesh/membership/", "transport/", "api/")) for path in files[DECISION])
