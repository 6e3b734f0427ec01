"""Demand: rates are those of the stream, gossip is told what has changed, and another use is noticed once."""

import numpy as np
import pytest

from meshmoe.mesh.placement.demand import DemandKeeper


def keeper(half_life_s=60.0):
    return DemandKeeper(4, 32, half_life_s, 0.0)


def spoken(domain, second, tokens=10):
    """Texts that prefer their own experts."""
    weights = np.log(np.random.default_rng(domain).dirichlet(np.full(32, 0.5), size=4) + 0.01)
    rng = np.random.default_rng((domain, second))
    return np.argsort(-(weights + rng.gumbel(size=(tokens, 4, 32))), axis=2)[:, :, :4].astype(np.int16)


def test_rates_are_those_of_the_stream():
    kept = keeper()
    for second in range(300):
        kept.add(spoken(0, second, 5), float(second), decode=True)
        kept.add(spoken(0, second, 40), second + 0.5, decode=False)
    assert kept.rates(300.0).sum() == pytest.approx(45 * 4 * 4, rel=0.1)
    use = kept.use(300.0)
    assert use.prompt_rows == pytest.approx(8.0) and use.calls.shape == (1024, 4, 4)
    assert kept.rates(300.0 + 600.0).sum() < 0.01 * 45 * 4 * 4


def test_tokens_without_experts_of_the_mesh_ask_for_nothing():
    kept, sets = keeper(), spoken(0, 0, 50)
    sets[:, 1] = -1
    kept.add(sets, 1.0, decode=True)
    kept.add(sets[:, :2], 1.0, decode=True)  # of another model
    assert kept.rates(2.0)[1].sum() == 0 and kept.rates(2.0)[0].sum() > 0


def test_a_change_of_use_is_noticed_once_and_what_came_before_is_forgotten():
    kept, turns = keeper(), []
    for second in range(300):
        kept.add(spoken(second // 150, second), float(second), decode=True)
        turns.append(kept.use(float(second)).version)
    assert turns[149] == turns[60] and turns[-1] == turns[149] + 1
    changed = turns.index(turns[-1])
    assert 150 + 51 <= changed <= 150 + 80
    assert len(kept.windows(10)) == min(1024, 10 * (300 - changed) + 512) // 10


def test_only_changed_demand_is_published_a_few_layers_at_a_time():
    kept = DemandKeeper(4, 400, 60.0, 0.0)
    kept.add(spoken(0, 0, 400), 0.0, decode=True)
    told = [kept.news(1.0) for _ in range(5)]
    assert [[one.layer for one in news] for news in told] == [[0], [1], [2], [3], []]
