"""Three distant nodes with distinct workloads, on the bundled model's recorded routing and in virtual time."""

from dataclasses import replace

import networkx as nx
import numpy as np
import pytest

from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, Machine, ModelBytes, OwnUse
from meshmoe.mesh.placement.cost.token_time import token_times
from meshmoe.mesh.placement.demand import DemandKeeper, smoothed
from meshmoe.mesh.placement.view import PlannerView
from meshmoe.planning.agreed import agreed
from meshmoe.planning.recorded import load_recorded

MODEL = ModelBytes(np.full((8, 32), 73_728), 400_000, 512, 4, head_bytes=2_000_000, kv_bytes=2048)
DOMAINS = ["prose", "arithmetic", "c"]


class Mesh:
    def __init__(self, share):
        self.graph = nx.complete_graph("abc")
        nx.set_edge_attributes(self.graph, 0.021, "rtt_s")
        nx.set_edge_attributes(self.graph, 6.25e6, "rate_bytes_per_s")
        machine = Machine(int(share * MODEL.total_bytes), 1 / 20e9, tokens_per_s=40.0)
        nx.set_node_attributes(self.graph, machine, MACHINE_KEY)
        self.planned = agreed(MODEL, self.graph)
        self.keepers = {name: DemandKeeper(8, 32, 600.0, 0.0) for name in self.graph}
        self.windows = load_recorded("edge-12m").windows
        self.rng = np.random.default_rng(0)
        self.now_s = 0.0

    def use(self, domains, responses):
        """Give each node one response of 64 tokens every two seconds."""
        for _ in range(responses):
            self.now_s += 2.0
            uses = {}
            for (name, keeper), domain in zip(self.keepers.items(), domains, strict=True):
                keeper.add(self.rng.choice(self.windows[domain])[:64].astype(np.int16), self.now_s, decode=True)
                keeper.news(self.now_s)
                uses[name] = replace(keeper.use(self.now_s), prompt_rows=0.3, response_tokens=64)
                self.planned.demand[name] = smoothed(keeper.rates(self.now_s), uses[name].unseen)
            self.planned.used(uses)
            self.planned.wait(2.0)

    def round_trips(self, domains):
        """Return the mean round trips per token on text that the nodes have not counted."""
        held = self.planned.held()
        view = PlannerView(self.graph, {}, self.planned.demand, OwnUse(), whole=True)
        found = []
        for home, (route, domain) in enumerate(zip(token_times(view.mesh(MODEL), held).at, domains, strict=True)):
            calls = np.concatenate(self.windows[domain][:, 128:])
            asks = (~held[route[:, None], np.arange(8)[:, None], calls]).any(axis=2).sum(axis=1).mean()
            found.append(asks + np.count_nonzero(np.diff([home, *route, home])) / 2)
        return np.mean(found)


@pytest.mark.slow
@pytest.mark.parametrize("share", [0.7, 0.8])
def test_no_plan_on_the_way_makes_more_round_trips_than_a_pipeline(share):
    mesh = Mesh(share)
    for _ in range(10):
        mesh.use(DOMAINS, 3)
        assert mesh.round_trips(DOMAINS) <= 1.05


@pytest.mark.slow
def test_tokens_stay_at_home_within_a_minute_and_again_after_the_workloads_swap():
    mesh = Mesh(0.9)
    for domains in (DOMAINS, [*DOMAINS[1:], DOMAINS[0]]):
        assert mesh.round_trips(domains) > 0.95
        mesh.use(domains, 30)
        assert mesh.round_trips(domains) < 0.6
