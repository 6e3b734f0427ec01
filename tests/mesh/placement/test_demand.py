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


@pytest.mark.parametrize("prompt_tokens", [20, 500, 2000])
def test_prompts_do_not_hide_the_experts_that_responses_call(prompt_tokens):
    kept = keeper()
    for second in range(10):
        kept.add(np.broadcast_to(np.arange(4), (prompt_tokens, 4, 4)), float(second), decode=False)
        kept.add(np.broadcast_to(np.arange(4, 8), (64, 4, 4)), float(second), decode=True)
    rates = kept.rates(10.0)
    assert 0 < rates[0, 0] < rates[0, 4]
    assert rates.sum() == pytest.approx((prompt_tokens + 64) * 4 * 4, rel=0.1)


def test_tokens_without_experts_of_the_mesh_ask_for_nothing():
    kept, sets = keeper(), spoken(0, 0, 50)
    sets[:, 1] = -1
    kept.add(sets, 1.0, decode=True)
    kept.add(sets[:, :2], 1.0, decode=True)  # of another model
    assert kept.rates(2.0)[1].sum() == 0 and kept.rates(2.0)[0].sum() > 0


def test_the_counts_survive_a_restart():
    old = keeper()
    versions_of(old, [0] * 100)
    new = DemandKeeper(4, 32, 60.0, 5.0)  # Its clock is 105 s behind, and it begins 10 s later.
    new.restore(old.saved(100.0), -5.0)
    assert new.rates(5.0) == pytest.approx(old.rates(110.0))
    assert vars(new.use(5.0)) == pytest.approx(vars(old.use(110.0)) | {"calls": None})


def versions_of(kept, domains):
    """Generate ten tokens per second from each domain in turn, and return the version after each second."""
    versions = []
    for second, domain in enumerate(domains):
        kept.add(spoken(domain, second), float(second), decode=True)
        kept.news(float(second))
        versions.append(kept.version)
    return versions


def test_each_doubling_of_the_counts_is_announced():
    versions = versions_of(keeper(), [0] * 400)
    assert [versions.index(version) + 1 for version in range(1, 6)] == [21, 42, 84, 168, 336]


def test_a_workload_is_known_only_after_enough_tokens_and_until_it_changes():
    kept = keeper()
    assert not kept.knows_workload
    versions_of(kept, [0] * 170)
    assert kept.knows_workload
    for second in (170, 171):
        kept.add(spoken(1, second, 64), second, decode=True)
    assert not kept.knows_workload


def test_a_change_of_use_is_noticed_within_256_tokens_and_what_came_before_is_forgotten():
    kept = keeper(600.0)
    versions = versions_of(kept, [0] * 200 + [1] * 26)
    assert versions[-1] == versions[199] + 1
    fresh = keeper(600.0)
    versions_of(fresh, [1] * 200)
    assert np.abs(kept.rates(226.0) - fresh.rates(200.0)).sum() < 0.3 * fresh.rates(200.0).sum()
    assert len(kept.windows(10)) <= 30


def test_use_after_a_long_pause_is_announced_soon():
    kept = keeper()
    *_, before = versions_of(kept, [0] * 200)
    kept.news(1000.0)
    assert not kept.knows_workload
    for second in range(1000, 1022):
        kept.add(spoken(0, second), float(second), decode=True)
        kept.news(float(second))
    assert kept.version == before + 1


def test_workloads_that_take_turns_become_one_mixture():
    kept = keeper(600.0)
    versions = versions_of(kept, [second // 40 % 2 for second in range(1000)])
    assert versions[-1] - versions[400] <= 2
    assert kept.knows_workload


def test_chance_alone_is_no_change_in_a_model_with_many_experts():
    kept = DemandKeeper(2, 1024, 600.0, 0.0)
    for second in range(12):
        kept.add(np.random.default_rng(second).integers(1024, size=(64, 2, 4), dtype=np.int16), second, decode=True)
    assert len(kept.windows(64)) == 12


def test_a_version_waits_until_its_rates_are_published():
    kept = DemandKeeper(4, 400, 60.0, 0.0)
    for second in range(3):
        kept.add(spoken(0, second, 64), 0.0, decode=True)
    versions = [(kept.news(1.0), kept.version)[1] for _ in range(5)]
    assert versions == [0, 0, 0, 1, 1]


def test_only_changed_demand_is_published_a_few_layers_at_a_time():
    kept = DemandKeeper(4, 400, 60.0, 0.0)
    kept.add(spoken(0, 0, 400), 0.0, decode=True)
    told = [kept.news(1.0) for _ in range(5)]
    assert [[one.layer for one in news] for news in told] == [[0], [1], [2], [3], []]
