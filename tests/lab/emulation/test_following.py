"""Nodes that follow another policy's placement, for ``meshmoe bench mesh --policy``."""

from pathlib import Path

import numpy as np
import pytest
import trio

from meshmoe.core.errors import ConfigError
from meshmoe.lab.bench.meshes.contest import Wanted, open_contestants
from meshmoe.lab.bench.meshes.serving import write_placements
from meshmoe.planning.topology import parse_topology

FILE = Path(__file__).parents[2] / "processes" / "three-domains.toml"


@pytest.mark.soak
def test_nodes_hold_what_a_policy_says_and_stay_with_it(tmp_path):
    topology = parse_topology(FILE.read_text(), str(FILE))
    files = write_placements(topology, None, ["DanceMoE"], "edge-12m", tmp_path)
    given = np.load(files["DanceMoE"].path)

    async def main():
        async with open_contestants(Wanted(None, placements=files), topology, str(FILE), print) as (_, following):
            await trio.sleep(6)  # others have found a better plan by then
            for node in following.nodes:
                layers = (await node.status())["coverage"]["holders_by_layer"]
                held = [[0 in holders for holders in layer] for layer in layers]
                assert np.array_equal(held, given[node.name]), node.name

    trio.run(main)


def test_layer_ranges_are_a_policy_too(tmp_path):
    topology = parse_topology(FILE.read_text(), str(FILE))
    given = np.load(write_placements(topology, None, ["layer ranges"], "edge-12m", tmp_path)["layer ranges"].path)
    held = np.stack([given[name] for name in topology.nodes])
    assert held.any(axis=0).all()
    assert held.all(axis=2).any(axis=0).mean() > 0.7  # most layers are whole on some node


def test_a_policy_that_nobody_knows(tmp_path):
    topology = parse_topology(FILE.read_text(), str(FILE))
    with pytest.raises(ConfigError, match=r"--policy: there is no 'best': it is one of uniform, .*DanceMoE"):
        write_placements(topology, None, ["best"], "edge-12m", tmp_path)
