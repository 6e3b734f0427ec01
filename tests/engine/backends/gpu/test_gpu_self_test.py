"""A GPU that computes a wrong bit is caught before it serves."""

import shutil

import numpy as np
import pytest
import torch

from meshmoe.core.errors import CheckpointError
from meshmoe.engine.backends.expert_pool import Expert
from meshmoe.engine.backends.native import self_test
from meshmoe.engine.backends.native.layer_kinds import typical_layers
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.bench.gpu.measure import equal_shares
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native import gpu_probe
from meshmoe.native.gpu import GpuError
from meshmoe.native.library import Kind
from meshmoe.native.matrix import ExpertMatrices, dequantize
from tests.emulated_gpu.device import EmulatedGpu
from tests.engine.backends.gpu.gpu_faults import flip_a_bit, start
from tests.engine.backends.gpu.gpu_outputs import small_model
from tests.native.schemes import SCHEMES

pytestmark = pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")


@pytest.fixture(autouse=True)
def _self_test_is_on(monkeypatch, tmp_path):
    monkeypatch.delenv("MESHMOE_GPU_SELF_TEST")
    monkeypatch.setattr(gpu_probe, "_directory", lambda: tmp_path / "results")


@pytest.fixture
def short(monkeypatch):
    """Two short passes, because an emulated GPU is slow."""
    monkeypatch.setattr(self_test, "_PASSES", (self_test._Pass("prefill", (3,)), self_test._Pass("decode", (1,))))


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    return Checkpoint.open(make_tiny_checkpoint("qwen3_moe", tmp_path_factory.mktemp("model"), seed=5))


def as_auto(monkeypatch, gpu):
    monkeypatch.setattr("meshmoe.engine.loaded_model.open_gpus", lambda _: [gpu])
    return "auto"


def test_an_exact_gpu_is_tested_once_for_each_driver_and_model(checkpoint, short, tmp_path):
    gpu = EmulatedGpu()
    assert start(checkpoint, gpu) == (True, "", None)
    launches = gpu.count("launches")
    assert launches > 0
    assert start(checkpoint, gpu) == (True, "", None)
    assert gpu.count("launches") == launches
    gpu.identity = "a newer driver"
    start(checkpoint, gpu)
    assert gpu.count("launches") == 2 * launches
    for path in (tmp_path / "results").iterdir():
        path.write_text("{")
    start(checkpoint, gpu)
    assert gpu.count("launches") == 3 * launches
    assert gpu_probe.known_problems(gpu) == []


@pytest.mark.slow
def test_a_gpu_whose_tensor_cores_drop_a_bit_adds_without_them(checkpoint, monkeypatch):
    monkeypatch.setattr(self_test, "_PASSES", (self_test._Pass("prefill", (33,)), self_test._Pass("decode", (1,))))
    gpu = EmulatedGpu()
    kernels = gpu.kernels

    def with_a_narrow_adder(names, source):
        has_sums = {"probe_halves_", "attend_decode_", "attend_prefill_"}.intersection(names)
        return kernels(names, "static int bits = emulated_sum_bits = 23;\n" * bool(has_sums) + source)

    monkeypatch.setattr(gpu, "kernels", with_a_narrow_adder)
    for _ in ("tested", "recalled"):
        gpu.driver.plain_sums = False
        warning = f"{gpu.name} uses slower attention: its float16 tensor cores are not exact"
        assert start(checkpoint, gpu) == (True, warning, None)
        assert gpu.driver.plain_sums


def test_one_wrong_bit_sends_the_model_to_the_cpu(checkpoint, short, monkeypatch, caplog):
    gpu = EmulatedGpu()
    flip_a_bit(monkeypatch, lambda _, rows: rows == 1)
    message = f"{gpu.name} failed the self-test: its bits differ from the CPU's in decode"
    assert start(checkpoint, as_auto(monkeypatch, gpu), 4) == (False, message, start(checkpoint, None, 4)[2])
    assert message in caplog.text
    assert gpu_probe.known_problems(gpu) == [message]
    assert gpu.count("bytes") == 0
    with pytest.RaisesGroup(
        pytest.RaisesExc(GpuError, match="self-test"), flatten_subgroups=True, allow_unwrapped=True
    ):
        start(checkpoint, gpu)  # --device cuda


def test_a_gpu_whose_fastest_kernels_are_wrong_takes_slower_ones(checkpoint, short, monkeypatch):
    flip_a_bit(monkeypatch, lambda device, _: device.driver.launch_early)
    for _ in range(2):  # tested, then recalled
        gpu = EmulatedGpu()
        used, warning, tokens = start(checkpoint, gpu, 3)
        assert used
        assert "uses slower kernels" in warning
        assert tokens == start(checkpoint, None, 3)[2]


@pytest.mark.parametrize("fault", ["differed in prefill", "failed (the driver rejects a kernel)"])
def test_a_gpu_whose_cooperative_matrices_are_wrong_does_without(fault, checkpoint, short, monkeypatch):
    def is_wrong(device, _):
        if device.driver.cooperative_matrices and fault.startswith("failed"):
            raise GpuError("the driver rejects a kernel")
        return device.driver.cooperative_matrices

    flip_a_bit(monkeypatch, is_wrong)
    for _ in ("tested", "recalled"):
        gpu = EmulatedGpu()
        gpu.driver.cooperative_matrices = True
        warning = f"{gpu.name} uses slower prefill: with cooperative matrices, the self-test {fault}"
        assert start(checkpoint, gpu) == (True, warning, None)
        assert not gpu.driver.cooperative_matrices
        assert gpu.driver.launch_early


def test_a_gpu_that_fails_during_the_test_does_not_pass_it(checkpoint, short, monkeypatch):
    gpu = EmulatedGpu()
    flip_a_bit(monkeypatch, lambda device, _: device.fail())
    used, warning, _ = start(checkpoint, as_auto(monkeypatch, gpu))
    assert not used
    assert "719" in warning


def test_a_damaged_expert_does_not_keep_a_node_from_starting(checkpoint, short, monkeypatch):
    gpu = EmulatedGpu()
    model = load_model(checkpoint, device=gpu)

    def damaged(*_, **__):
        raise CheckpointError("the expert was damaged and is deleted")

    monkeypatch.setattr("meshmoe.engine.loaded_model.pack_experts", damaged)
    shares = [self_test.GpuShare(gpu, range(len(model.native.layers)), 1 << 30)]
    assert self_test.verify(self_test.Subject(model.native, model.self_test_key, model.stand_in_pool, 1), shares) == ""


def test_experts_leave_memory_for_the_kv_cache_of_the_test(checkpoint, short, monkeypatch):
    regions, placed_before = self_test.GpuResidentExperts.regions, []

    def watched(self, *arguments, **keywords):
        placed_before.append(self.used_bytes)
        return regions(self, *arguments, **keywords)

    monkeypatch.setattr(self_test.GpuResidentExperts, "regions", watched)
    assert start(checkpoint, EmulatedGpu()) == (True, "", None)
    assert placed_before == [0, 0], "for the test, then for serving"


def test_it_can_be_turned_off_with_a_warning(checkpoint, monkeypatch):
    monkeypatch.setenv("MESHMOE_GPU_SELF_TEST", "off")
    gpu = EmulatedGpu()
    assert start(checkpoint, gpu) == (True, f"MESHMOE_GPU_SELF_TEST=off: {gpu.name} may compute wrong tokens", None)
    assert gpu.count("launches") == 0


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen3_moe", "qwen3_5_moe_text", "glm_moe_dsa", "inkling2_text"])
def test_all_passes_on_two_gpus_of_a_node_without_experts(family, tmp_path, monkeypatch):
    checkpoint = Checkpoint.open(make_tiny_checkpoint(family, tmp_path / "model", seed=5))
    model = load_model(checkpoint, device=[EmulatedGpu(), EmulatedGpu(number=1)])
    monkeypatch.setattr(Checkpoint, "has_expert", lambda *_: False)
    layers = len(model.native.layers)
    shares = [
        self_test.GpuShare(model.gpus[0], range(1), 1 << 30),
        self_test.GpuShare(model.gpus[1], range(1, layers), 1 << 30),
    ]
    assert self_test.verify(self_test.Subject(model.native, model.self_test_key, model.stand_in_pool, 1), shares) == ""
    assert all(gpu.count("launches") > 20 for gpu in model.gpus)


def flush(floats, _sums):
    floats[np.abs(floats) < np.finfo(np.float32).tiny] = 0


def unfuse(floats, _sums):
    floats[0] = floats[1]


def contract(floats, _sums):
    floats[1] = floats[0]


def saturate(_floats, sums):
    sums.clip(-(1 << 18), 1 << 18, out=sums)


@pytest.mark.parametrize(
    ("defect", "named"),
    [
        (lambda *_: None, []),
        (flush, ["denormal numbers"]),
        (unfuse, ["fused multiply-add"]),
        (contract, ["separate multiply and add"]),
        (saturate, ["tensor-core sums"]),
    ],
)
def test_the_probe_names_what_is_inexact(defect, named, monkeypatch):
    run = gpu_probe._run_probe

    def defective(*arguments):
        results = run(*arguments)
        defect(*results)
        return results

    monkeypatch.setattr(gpu_probe, "_run_probe", defective)
    assert gpu_probe.inexact_operations(EmulatedGpu()) == named


@pytest.mark.parametrize("scheme", SCHEMES)
def test_random_experts_have_finite_outputs_that_show_errors(scheme):
    like = SCHEMES[scheme]()
    made = self_test.random_expert(ExpertMatrices(None, like, like))
    assert np.isfinite(dequantize(made.up)).all()
    outputs = Expert.of(made).up(torch.randn(2, like.inputs))
    assert 1e-4 < outputs.abs().max() < 100


@pytest.mark.slow
@pytest.mark.parametrize("of_experts", [False, True], ids=["trunk", "experts"])
def test_a_short_pass_reaches_the_kernels_of_long_prompts(of_experts, tmp_path, monkeypatch):
    """A large GPU takes them only for hundreds of rows, which the CPU would need minutes for."""
    monkeypatch.setattr(self_test, "_PASSES", (self_test._Pass("prefill", (self_test._LARGE_TILES_ROWS,)),))
    model, pool = small_model(tmp_path, "Q4_0")
    gpu = EmulatedGpu()
    gpu.driver.multiprocessors, kernels = 132, gpu.kernels
    faulty = f"""#include "kernels.h"
        static void skip(const GpuProducts &p) {{ if (!p.tiles.tiles == {of_experts:d}) multiply_prefill<Q4_0>(p); }}
        KERNEL(256, faulty, GpuProducts, skip)"""

    def with_a_fault(names, source):
        found = dict(zip(names, kernels(names, source), strict=True))
        (found[f"tiles_prefill_{Kind.Q4_0:d}"],) = kernels(["faulty"], faulty)
        return [found[name] for name in names]

    subject = self_test.Subject(model, "", lambda: pool, 1)
    assert self_test._first_difference(subject, pool, equal_shares(model, 1 << 30, gpu)) == ""
    monkeypatch.setattr(gpu, "kernels", with_a_fault)
    assert self_test._first_difference(subject, pool, equal_shares(model, 1 << 30, gpu)) == "prefill"
    assert gpu.driver.large_tiles_rows == 0


@pytest.mark.parametrize(("parts", "tested"), [([range(8)], [0, 7]), ([range(4), range(4, 8)], [0, 2, 4, 7])])
def test_each_gpu_runs_one_layer_of_each_kind(parts, tested, tmp_path):
    model = gemma_with_windows(tmp_path, 3, 64)
    assert [at for layers in typical_layers(model.native, {}, parts) for at in layers] == tested


@pytest.mark.slow
def test_it_finds_a_fault_beyond_a_long_sliding_window(tmp_path, monkeypatch):
    model = gemma_with_windows(tmp_path, 8, 512)
    subject = self_test.Subject(model.native, "", model.stand_in_pool, 1)
    shares = equal_shares(model.native, 1 << 30, EmulatedGpu())
    assert self_test._first_difference(subject, model.stand_in_pool(), shares) == ""
    residents = self_test.GpuResidentExperts

    def with_a_longer_window(*arguments):
        model.native.layers[0].window += 1
        found = residents(*arguments)
        model.native.layers[0].window -= 1
        return found

    monkeypatch.setattr(self_test, "GpuResidentExperts", with_a_longer_window)
    assert self_test._first_difference(subject, model.stand_in_pool(), shares) == "prefill behind a long context"


def gemma_with_windows(directory, period, window):
    kinds = ["sliding_attention" if (at + 1) % period and at < 7 else "full_attention" for at in range(8)]
    settings = {"num_hidden_layers": 8, "layer_types": kinds, "sliding_window": window}
    path = make_tiny_checkpoint("gemma4_text", directory / "model", seed=5, changes=settings)
    return load_model(Checkpoint.open(path), decode="lean")
