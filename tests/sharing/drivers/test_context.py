"""Clients see the context that the whole mesh can hold, also just after a start."""

from types import SimpleNamespace

import trio
from trio.testing import MockClock

from meshmoe.sharing.drivers.context import ContextDriver

ALONE = 2000
TOGETHER = 4000


class Run:
    """One process run of a node whose own KV cache holds `ALONE`."""

    def __init__(self, directory, tokens=ALONE, expected=0, key="model"):
        self.backend = SimpleNamespace(tokens_max=tokens, blocks=SimpleNamespace(tokens_max=lambda: ALONE))
        self.placement = SimpleNamespace(is_moving=False)
        self.clock = MockClock(autojump_threshold=0)
        self.driver = ContextDriver(self.backend, lambda: expected, self.placement, None, directory, key)
        trio.run(self.driver.restore, clock=self.clock)

    def after(self, seconds):
        async def step():
            self.clock.jump(seconds)
            self.driver._update()
            await self.driver._store()

        trio.run(step, clock=self.clock)
        return self.backend.tokens_max_before


def test_a_restarted_node_keeps_the_context_for_a_while_even_if_its_peer_is_down_too(tmp_path):
    Run(tmp_path, TOGETHER, TOGETHER).after(1)
    assert Run(tmp_path, key="another model").backend.tokens_max_before == ALONE
    restarted = Run(tmp_path)
    assert restarted.backend.tokens_max_before == restarted.after(800) == TOGETHER
    assert restarted.after(200) == Run(tmp_path).backend.tokens_max_before == ALONE


def test_a_new_node_counts_on_its_peers_until_the_routes_have_settled(tmp_path):
    joined = Run(tmp_path, expected=TOGETHER)
    assert joined.backend.tokens_max_before == TOGETHER
    joined.placement.is_moving = True
    assert joined.after(300) == TOGETHER
    joined.placement.is_moving = False
    assert joined.after(30) == ALONE, "a prompt that never fits must not be retried forever"


def test_a_lone_node_has_only_the_context_of_its_present_memory(tmp_path):
    Run(tmp_path, TOGETHER).after(1)
    assert Run(tmp_path).backend.tokens_max_before == ALONE
