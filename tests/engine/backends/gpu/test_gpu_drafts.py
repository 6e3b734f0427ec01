"""MTP layers and Gemma's assistants on the emulated GPU."""

from __future__ import annotations

import shutil
from dataclasses import replace

import pytest
import torch
import trio

from meshmoe.engine.draft_loading import draft_warning
from meshmoe.engine.engine import open_engine
from meshmoe.engine.generation import SamplingParams
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.sampling.sampler import Sampler
from meshmoe.engine.speculative import OFF, parse_draft_mode
from meshmoe.lab.bench.gpu.replay import drafts_on_gpu
from meshmoe.lab.bench.kernels import KernelTrial, measure_kernels, parse_row
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.native.gpu_model import GpuModel
from meshmoe.native.library import SamplingTable
from tests.emulated_gpu.device import EmulatedGpu
from tests.engine.backends.gpu.gpu_drafts import (
    FAMILIES,
    Drafting,
    check_drafts_are_the_cpus,
    check_embedding,
    check_scripted_drafts,
    model_with_drafter,
)
from tests.engine.batches import IDS
from tests.engine.support import complete
from tests.model.mtp_layers import make_with_mtp
from tests.native.schemes import SCHEMES

pytestmark = [pytest.mark.slow, pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")]


@pytest.fixture
def gpu(monkeypatch):
    monkeypatch.setenv("MESHMOE_GPU_SELF_TEST", "off")
    return EmulatedGpu()


@pytest.mark.parametrize("family", FAMILIES)
def test_drafts_are_the_cpus(family, tmp_path, gpu):
    check_drafts_are_the_cpus(family, tmp_path, gpu)


@pytest.mark.parametrize("family", FAMILIES)
def test_right_and_wrong_drafts_give_the_tokens_of_no_drafts(family, tmp_path, gpu):
    check_scripted_drafts(family, tmp_path, gpu)


@pytest.mark.parametrize(("family", "launches"), [("qwen3_moe", 16), ("gemma4_text", 34)])
def test_a_draft_waits_once_and_copies_only_with_kernels(family, launches, tmp_path, gpu):
    """A step has so many launches, of which the first uploads its row. One more downloads the whole draft."""
    model, pool = model_with_drafter(family, tmp_path)
    drafting = Drafting(model, pool, model.mtp or model.assistant, gpu)
    drafting.sequence.draft_run(drafting.read(3), [], 4, SamplingTable())  # allocates the buffers
    for count in range(1, 5):
        ids = drafting.read(3 + count)
        before = {what: gpu.count(what) for what in ("launches", "copies", "waits")}
        assert len(drafting.sequence.draft_run(ids, [], count, SamplingTable())) == count
        found = {what: gpu.count(what) - start for what, start in before.items()}
        projections = count - 1 if model.assistant else 0  # back to the width of the model
        assert found == {"launches": count * launches + projections + 1, "copies": 0, "waits": 1}


@pytest.mark.parametrize("scheme", SCHEMES)
def test_embeddings_of_every_format(scheme, gpu):
    check_embedding(scheme, gpu)


def test_a_sampled_draft_usually_has_the_cpus_token_without_top_k(tmp_path, gpu):
    """The GPU draws among the 32 likeliest tokens, so it differs exactly where the CPU draws another one."""
    model, pool = model_with_drafter("qwen3_moe", tmp_path)
    drafting = Drafting(model, pool, model.mtp, gpu)
    ids = drafting.read(5)
    logits = drafting.sequence.logits(ids, [])
    temperature = float(logits.max() - logits.topk(12).values[-1]) / 3
    likeliest = logits.topk(32).indices.tolist()
    drawn = set()
    for seed in range(60):
        sampler = Sampler(SamplingParams(temperature=temperature, top_p=(1.0, 0.6)[seed % 2], seed=seed), ())
        ((token, _),) = drafting.sequence.draft_run(ids, [], 1, sampler.settings_after(()))
        assert token == sampler.draft(logits, ())[0] or sampler.draft(logits, ())[0] not in likeliest
        drawn.add(token)
    assert len(drawn) > 4


def test_hidden_states_that_are_not_numbers_give_valid_tokens(tmp_path, gpu):
    model, pool = model_with_drafter("qwen3_moe", tmp_path, torch.float32)
    drafting = Drafting(model, pool, model.mtp, gpu)
    drafting.sequence.note(0, torch.full((2, model.native.hidden), torch.nan))
    found = drafting.sequence.draft_run(IDS[:3], [], 3, SamplingTable(temperature=1.0, top_p=0.9))
    assert [0 <= token < model.vocabulary_size and 0 <= chance <= 1 for token, chance in found] == [True] * 3


@pytest.mark.parametrize("family", ["qwen3_moe", "gemma4_text"])
@pytest.mark.parametrize("fault", ["fails", "lacks memory once"])
def test_drafts_go_on_after_the_gpu_fails_in_one(family, fault, tmp_path, gpu, monkeypatch):
    model, pool = model_with_drafter(family, tmp_path, device=gpu)
    calls = []
    draft = GpuModel.draft

    def failing_draft(*arguments):
        calls.append(None)
        if len(calls) == 2:
            gpu.fail(719 if fault == "fails" else 2)
        try:
            draft(*arguments)
        finally:
            if fault != "fails":
                gpu.fail(0)

    monkeypatch.setattr(GpuModel, "draft", failing_draft)

    async def generate(model, mode):
        async with open_engine(model, pool, limits=EngineLimits(kv_cache_bytes=4 << 20, drafts=mode)) as engine:
            found = await complete(engine, tuple(IDS[:9]), max_tokens=12, ignore_eos=True, logprobs=0)
            backend = engine.backend
            return (found.ids, found.logprobs), drafts_on_gpu(backend), backend.draft_lengths.proposed["mtp"]

    expected, *_ = trio.run(generate, replace(model, gpus=()), OFF)
    found, is_on_gpu, proposed = trio.run(generate, model, parse_draft_mode("1"))
    assert (found, is_on_gpu) == (expected, fault != "fails")
    assert proposed > 4


@pytest.mark.parametrize(
    ("family", "warning"),
    [
        ("qwen3_moe", "the CPU computes the MTP layer: it needs"),
        ("gemma4_text", "the Gemma assistant is off: it needs"),
    ],
)
def test_a_drafter_that_does_not_fit_is_reported(family, warning, tmp_path, gpu, monkeypatch):
    monkeypatch.setattr("meshmoe.engine.backends.native.gpu._DRAFTER_SHARE", 1e-6)
    model, pool = model_with_drafter(family, tmp_path)
    drafting = Drafting(model, pool, model.mtp or model.assistant, gpu)
    logits = drafting.sequence.logits(drafting.read(3), [])
    assert (logits is None) == (model.mtp is None)
    assert draft_warning(drafting.backend, model).startswith(warning)


def test_drafts_that_fail_are_reported_until_one_works(tmp_path, gpu):
    model, pool = model_with_drafter("gemma4_text", tmp_path)
    drafting = Drafting(model, pool, model.assistant, gpu)
    ids = drafting.read(3)
    gpu.fail(2)
    try:
        assert not drafting.sequence.draft_run(ids, [], 2, SamplingTable())
    finally:
        gpu.fail(0)
    assert draft_warning(drafting.backend, model).startswith("drafts are skipped")
    assert drafting.sequence.draft_run(ids, [], 2, SamplingTable())
    assert draft_warning(drafting.backend, model) == ""
    drafting.backend.draft_model = object()
    assert draft_warning(drafting.backend, model).startswith("the CPU computes the draft model")


@pytest.mark.parametrize("family", ["qwen3_moe", "gemma4_text"])
def test_with_two_gpus_the_one_with_the_head_drafts(family, tmp_path, gpu):
    model, pool = model_with_drafter(family, tmp_path)
    layer = model.mtp or model.assistant
    last = EmulatedGpu(number=1)
    drafting = Drafting(model, pool, layer, gpu, last)
    ids = drafting.read(3)
    before = gpu.count("launches")
    found = drafting.sequence.draft_run(ids, [], 2, SamplingTable())
    assert gpu.count("launches") == before
    if model.assistant and layer.layers_read % (1 << len(model.native.layers) // 2):
        assert not found and "on another GPU" in draft_warning(drafting.backend, model)
    else:
        alone = Drafting(model, pool, layer, gpu)
        assert found == alone.sequence.draft_run(alone.read(3), [], 2, SamplingTable()) != []


def test_the_benchmark_has_a_row_with_replayed_drafts(tmp_path, gpu, monkeypatch):
    monkeypatch.setattr("meshmoe.lab.bench.kernels.WRITTEN", 12)
    monkeypatch.setattr("meshmoe.node.measure.warm_up.STEP_ROWS_MAX", 2)
    models = [make_with_mtp("qwen3_moe", tmp_path / "with"), make_tiny_checkpoint("qwen3_moe", tmp_path / "without")]
    lines = []
    measure_kernels([gpu], KernelTrial(models=models, turns=1, rows=[parse_row("replayed:8")]), lines.append)
    (row,) = (line for line in lines if "with replayed drafts" in line)
    assert row.startswith("with: ") and "of greedy decode" in row
    assert lines[-1].startswith("without: no drafts are replayed")
