"""Inkling 2 on the native backend: transformers' logits, and the same bits however its looped layers are computed."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from meshmoe.core.errors import CheckpointError
from meshmoe.engine.loaded_model import load_model
from meshmoe.library.needs import placement_sizes
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.experts import load_expert
from meshmoe.native.library import TAKEN_BACK
from tests.engine.batches import IDS, Bench, NoJob, digests_of
from tests.engine.support import pool_of
from tests.model.inkling_models import LOOP, inkling_model, save_inkling


def bench_of(directory, dtype, threads=1, **options):
    checkpoint = Checkpoint.open(directory)
    model = load_model(checkpoint, dtype, decode="lean", **options)
    return Bench(model, pool_of(checkpoint, model, model.experts), threads=threads)


@pytest.fixture(scope="module")
def looped(tmp_path_factory):
    checkpoint = Checkpoint.open(save_inkling(inkling_model(), tmp_path_factory.mktemp("inkling")))
    return checkpoint, load_model(checkpoint, torch.bfloat16, decode="lean")


def whole(looped, **options):
    checkpoint, model = looped
    return Bench(model, pool_of(checkpoint, model, model.experts), **options)


FORMS = {
    "looped": {},
    "plain": {"looped": False, "num_hidden_layers": 7, "layer_types": ["hybrid", "hybrid_sliding"] * 3 + ["hybrid"]},
    "loop at the end": {"loop_layer_index_start": 6, "loop_layer_index_end": 8, "loop_num_passes": 2},
    "one pass": {"loop_num_passes": 1, "conv_kernel_size": 2},
    "long window": {"sliding_window_size": 140, "rel_extent": 270, "rms_norm_eps": 1e-2},
}


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_float32_logits_are_those_of_transformers(form, tmp_path):
    reference = inkling_model(**FORMS[form])
    with torch.no_grad():
        expected = reference(torch.tensor([IDS[:300]]), use_cache=False).logits[0]
    bench = bench_of(save_inkling(reference, tmp_path), torch.float32)
    sequence = bench.engine.sequence()
    found = torch.cat([bench.read(sequence, IDS[:200]), *(bench.read(sequence, [token]) for token in IDS[200:300])])
    torch.testing.assert_close(found, expected, atol=1e-4, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize(("kv_cache_type", "error_max"), [("auto", 0.01), ("q8_0", 0.03)])
def test_rounded_attention_has_the_position_bias_and_the_sinks(kv_cache_type, error_max, tmp_path):
    """Every token uses all experts, so that rounding cannot change its route.

    A bias or sinks in the wrong base of the exponential would give errors of 0.09 or more.
    """
    reference = inkling_model(**FORMS["long window"], num_experts_per_tok=8)
    with torch.no_grad():
        expected = reference(torch.tensor([IDS[:300]]), use_cache=False).logits[0]
    bench = bench_of(save_inkling(reference, tmp_path), torch.float16, threads=3, kv_cache_type=kv_cache_type)
    sequence = bench.engine.sequence()
    found = torch.cat([bench.read(sequence, IDS[:290]), *(bench.read(sequence, [token]) for token in IDS[290:300])])
    errors = (found - expected).square().mean(1).sqrt()
    assert errors.mean() < error_max


@pytest.mark.slow
@pytest.mark.parametrize("has_loop", [True, False])
def test_the_published_expert_formats_have_the_weights_of_transformers(has_loop, tmp_path):
    """Layer 0 is in NVFP4, and the others in MXFP8. transformers dequantizes them only for the looped model."""
    directories = [save_inkling(inkling_model(looped=one), tmp_path / str(one)) for one in {True, has_loop}]
    for directory in directories:
        quantize_experts(directory / "model.safetensors")
    layers = AutoModelForCausalLM.from_pretrained(tmp_path / "True", dtype=torch.float32).model.layers
    checkpoint = Checkpoint.open(tmp_path / str(has_loop))
    for expert in checkpoint.experts():
        for name, found in load_expert(checkpoint, expert, torch.float32).items():
            torch.testing.assert_close(found, getattr(layers[expert.layer].mlp.experts, name)[expert.index])
    assert {"NVFP4", "FP8"} < set(checkpoint.formats)
    bench = bench_of(checkpoint.directory, torch.bfloat16)
    assert bench.read(bench.engine.sequence(), IDS[:5]).isfinite().all()


def quantize_experts(path):
    """Replace a file's experts by random quantized ones, which depend only on their shapes."""
    tensors = load_file(path)
    torch.manual_seed(0)
    for key in sorted(key for key in tensors if key.endswith(("w13_weight", "w2_weight"))):
        experts, rows, columns = tensors[key].shape
        if ".layers.0." in key:
            tensors[key] = torch.randint(256, (experts, rows, columns // 2), dtype=torch.uint8)
            tensors[f"{key}_scale"] = (1 + torch.rand(experts, rows, columns // 16)).to(torch.float8_e4m3fn)
            tensors[f"{key}_amax"] = 1 + torch.rand(experts)
            tensors[f"{key}_outer_scale_denominator"] = torch.tensor([50.0])
        else:
            tensors[key] = torch.randn(experts, rows, columns).to(torch.float8_e4m3fn)
            tensors[f"{key}_scale"] = torch.randint(122, 125, (experts, rows, columns // 32), dtype=torch.uint8)
    save_file(tensors, path, metadata={"format": "pt"})


def test_rejected_drafts_leave_no_trace(looped):
    bench = whole(looped, threads=2)
    expected = bench.read(bench.engine.sequence(), IDS[:90])
    sequence = bench.engine.sequence()
    for accepted in (1, 2, TAKEN_BACK, 1, 9, 16, 3):
        at = sequence.length
        found = bench.read(sequence, IDS[at : at + accepted] + [7] * (TAKEN_BACK - accepted))
        sequence.truncate(at + accepted)
        assert sequence.length == at + accepted
        assert torch.equal(found[:accepted], expected[at : at + accepted])


def test_a_cached_prefix_has_the_state_of_every_visit(looped):
    bench = whole(looped)
    first = bench.engine.sequence()
    expected = torch.cat([bench.read(first, IDS[at : at + 100], decode=False) for at in (0, 100, 200)])
    first.publish(digests_of(IDS[:300]))
    second = bench.engine.sequence()
    assert second.share(digests_of(IDS[:300])) == 256
    assert torch.equal(bench.read(second, IDS[256:300]), expected[256:])


def test_a_pass_can_pause_after_every_visit(looped):
    bench = whole(looped)
    expected = bench.read(bench.engine.sequence(), IDS[:40])
    pauses = []
    flag = torch.ones(1, dtype=torch.int32)

    class Job(NoJob):
        stop = flag.data_ptr()

        def checkpoint(self):
            pauses.append(1)

    bench.batch.close()
    bench.batch = bench.engine.batch(Job())
    assert torch.equal(bench.read(bench.engine.sequence(), IDS[:40]), expected)
    assert len(pauses) == 8 + 2 * len(LOOP)


def test_a_pipeline_may_cut_anywhere_outside_the_loop(looped):
    _, model = looped
    assert model.native.tied == set(LOOP[1:])
    bench = whole(looped)
    expected = bench.batch.compute_layers(bench.rows(bench.engine.sequence(), IDS[:40]), 0, 8, []).hidden
    hidden = []
    for begin, end in ((0, 1), (1, 2), (2, 6), (6, 7), (7, 8)):
        stage = whole(looped)
        rows = stage.rows(stage.engine.sequence(), [0] * 40 if begin else IDS[:40])
        hidden = [stage.batch.compute_layers(rows, begin, end, hidden).hidden]
    assert torch.equal(hidden[0], expected)


def test_each_visit_has_its_own_kv_cache(looped):
    checkpoint, model = looped
    assert checkpoint.shape.visits == (1, 1, 3, 3, 3, 3, 1, 1)
    assert len(checkpoint.shape.attention) == 16
    layout = whole(looped).engine.blocks.layout
    assert layout.page_bytes(2) == 3 * layout.page_bytes(0)
    assert model.native.hidden == checkpoint.shape.streams * checkpoint.shape.hidden_size


def test_a_loop_beyond_the_last_layer_is_refused(tmp_path):
    directory = save_inkling(inkling_model(), tmp_path)
    path = directory / "config.json"
    path.write_text(path.read_text().replace('"loop_layer_index_end": 6', '"loop_layer_index_end": 10'))
    with pytest.raises(CheckpointError, match="the loop over layers 2 to 10 is not within the model's 8 layers"):
        Checkpoint.open(directory)


def test_the_planner_knows_the_loop(looped):
    model = placement_sizes(looped[0])
    assert (model.loop, model.loop_visits) == (LOOP, 3)
