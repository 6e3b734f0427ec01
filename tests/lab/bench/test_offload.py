"""``meshmoe bench kernels --row offload`` on the emulated GPU."""

import json

import numpy as np
import pytest
from click.testing import CliRunner

from meshmoe.cli.lab.bench.command import bench
from meshmoe.core.errors import ConfigError
from meshmoe.lab.bench.gpu.offload import _fitted
from meshmoe.lab.models import tiny_configs
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.planning.responses import load_exchanges
from tests.emulated_gpu.device import EmulatedGpu


def _run(tmp_path, monkeypatch, *flags):
    config = tiny_configs._FAMILIES["qwen3_moe"] | {"num_experts": 128, "num_hidden_layers": 2}
    monkeypatch.setitem(tiny_configs._FAMILIES, "qwen3_moe", config)
    monkeypatch.setattr("meshmoe.native.cuda.open_gpus", lambda: [EmulatedGpu(520 << 20)])
    model = make_tiny_checkpoint("qwen3_moe", tmp_path, seed=5)
    monkeypatch.setattr("meshmoe.cli.lab.bench.kernels._OFFLOAD_RESPONSE_TOKENS", 24)
    sizes = ["--context", "1024", "--row", "offload:70", "--device", "cuda", "--turns", "1", "--threads", "1"]
    return CliRunner().invoke(bench, ["kernels", str(model), *sizes, *flags], catch_exceptions=False)


@pytest.mark.slow
def test_both_policies_run_with_replayed_routing_and_with_the_models_own(tmp_path, monkeypatch):
    result = _run(tmp_path, monkeypatch, "--json")
    prefill, replayed, *own = json.loads(result.stdout)["figures"]
    assert "replayed" in replayed["what"] and len(own) == 2
    assert prefill["rate"] > 0
    assert 0 < replayed["served_share"] < 1 and 0 < replayed["baseline_served_share"] < 1


def test_routing_of_another_shape_is_refused(tmp_path, monkeypatch):
    with pytest.raises(ConfigError, match=r"32 experts per layer, and .* has 128"):
        _run(tmp_path, monkeypatch, "--routing", "granite-3.1-1b")


def test_renumbering_keeps_how_often_experts_are_called():
    (exchange,) = load_exchanges("gemma-4-26b").values()
    recorded = np.concatenate(exchange)
    routing = _fitted(exchange, (30, 128, 8), np.random.default_rng(0))
    for layer in range(30):
        ours, theirs = (np.bincount(one[:, layer][one[:, layer] >= 0], minlength=128) for one in (routing, recorded))
        assert sorted(ours) == sorted(theirs) and ours.tolist() != theirs.tolist()
