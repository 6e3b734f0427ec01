"""The recorded responses, their replay, and the planner's curve that comes from it."""

import numpy as np
import pytest

from meshmoe.core.errors import ConfigError
from meshmoe.mesh.placement.cost.gpu_memory import usual_miss_shares
from meshmoe.mesh.placement.cost.inputs import ModelBytes
from meshmoe.planning.responses import RECORDED_EXPERTS, load_exchanges
from tests.planning.simulated_gpu import Bus, SimulatedGpu
from tests.variants import slow_except

SPARSE = "gemma-4-26b", "qwen3-30b", "gpt-oss-120b"


def replayed(model, share):
    exchanges = list(load_exchanges(model).values())
    return SimulatedGpu(exchanges[0].prompt.shape[1], RECORDED_EXPERTS[model], share).serve(exchanges).miss_share


@pytest.mark.parametrize("eighths", slow_except(range(1, 8), 4))
@pytest.mark.parametrize(("models", "experts"), [(SPARSE, 128), (["granite-3.1-1b"], 32)], ids=["sparse", "granite"])
def test_the_planner_expects_the_misses_of_the_policy(models, experts, eighths):
    sizes = ModelBytes(np.ones((1, experts), np.int64), 1, 1, 8)
    expected = usual_miss_shares(sizes, np.array(eighths / 8))
    assert expected == pytest.approx(np.mean([replayed(model, eighths / 8) for model in models]), abs=0.01)


def test_an_upload_serves_from_the_second_step_after_the_miss():
    gpu = SimulatedGpu(1, 8, 0.5, Bus(1, 0.3))
    row = np.flatnonzero(~gpu.inside)[:1].astype(np.int32).reshape(1, 1, 1)
    assert [gpu.step(row) for _ in range(3)] == [(1, 1, 1), (1, 1, 0), (1, 0, 0)]
    assert gpu.inside.sum() == 4


@pytest.mark.parametrize("concurrency", [1, 3])
def test_every_token_of_the_responses_is_counted_once(concurrency):
    exchanges = [one._replace(response=one.response[:5]) for one in load_exchanges("granite-3.1-1b").values()]
    assert SimulatedGpu(24, 32, 1.0).serve(exchanges, concurrency) == (8 * 5 * 24 * 8, 0, 0)


def test_an_unknown_recording_is_refused_with_the_known_ones():
    with pytest.raises(ConfigError, match="choose one of gemma-4-26b, qwen3-30b"):
        load_exchanges("../edge-12m")
