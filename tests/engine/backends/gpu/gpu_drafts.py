"""Checks of MTP layers and assistants on a GPU, which may be emulated or real."""

from __future__ import annotations

import math
from ctypes import addressof

import pytest
import torch
import trio

from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.drafters.assistant import Assistant
from meshmoe.engine.backends.native.drafters.gpu import DrafterParts, GpuDrafter
from meshmoe.engine.backends.native.drafters.mtp import MtpModel
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.draft_loading import attach_mtp, draft_warning, with_draft_model
from meshmoe.engine.engine import open_engine
from meshmoe.engine.generation import GenerationStats, SamplingParams
from meshmoe.engine.kvcache.blocks import Row
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.sampling.sampler import Sampler
from meshmoe.engine.speculative import OFF, parse_draft_mode
from meshmoe.lab.bench.gpu.measure import equal_shares, fill
from meshmoe.lab.bench.gpu.replay import drafts_on_gpu, replayed_drafts
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.mtp import open_mtp
from meshmoe.model.mtp_files import open_mtp_files
from meshmoe.native.gpu import GpuError
from meshmoe.native.gpu_model import DrafterTable, GpuModel
from meshmoe.native.library import LayerTable, ModelTable, SamplingTable, ThreadPool
from meshmoe.native.matrix import pack, plain_matrix
from tests.engine.batches import IDS, NoJob
from tests.engine.support import complete, pool_of
from tests.model.mtp_layers import make_assistant, make_qwen4_with_mtp, make_with_mtp
from tests.native.schemes import SCHEMES

FAMILIES = ("qwen3_moe", "qwen3_5_text", "qwen3_next", "deepseek_v3", "qwen4_exp_text", "gemma4_text")

SAMPLINGS = (
    SamplingParams(),
    SamplingParams(temperature=1.0, top_k=20, seed=1),
    SamplingParams(temperature=2.0, top_k=8, top_p=0.7, seed=2),
    SamplingParams(temperature=0.7, top_k=32, min_p=0.3, seed=3),
)


def model_with_drafter(family, path, dtype=torch.bfloat16, **how):
    """Return a tiny model with its MTP layer or assistant, and a pool of all of its experts."""
    if family.startswith("gemma"):
        checkpoint = Checkpoint.open(make_tiny_checkpoint(family, path / "model", seed=5))
        make_assistant(checkpoint.config, path / "assistant")
        model = with_draft_model(load_model(checkpoint, dtype, **how), path / "assistant")
    else:
        make_qwen4_with_mtp(path) if family == "qwen4_exp_text" else make_with_mtp(family, path, seed=5)
        checkpoint = Checkpoint.open(path)
        model = load_model(checkpoint, dtype, mtp=True, **how)
    assert model.mtp or model.assistant, model.draft_warning
    return model, pool_of(checkpoint, model, model.experts)


class Drafting:
    """A backend without a scheduler, and one request's state in its drafter."""

    def __init__(self, model, pool, layer, *gpus):
        residents = ResidentExperts(model.native, pool)
        if gpus:
            residents = GpuResidentExperts(model.native, pool, equal_shares(model.native, 1 << 30, *gpus))
        while fill(residents):
            pass
        self.backend = NativeBackend(residents, None, 4 << 20, ThreadPool(1))
        attach_mtp(self.backend, layer)
        self.batch = self.backend.batch(NoJob())
        self.sequence = self.backend.mtp.sequence()
        self.cache = self.sequence.cache = self.backend.sequence()

    def read(self, end):
        """Run the model up to a token of `IDS`, and return the tokens that a draft then follows."""
        begin = self.cache.length
        self.batch.forward([Row(self.cache, token, GenerationStats(), logits=False) for token in IDS[begin:end]])
        self.sequence.note(begin, self.batch.outcome())
        return IDS[: end + 1]


def check_drafts_are_the_cpus(family, path, gpu):
    """Without quantization, the logits are the CPU's, and a run has the tokens that the CPU would sample one by one."""
    model, pool = model_with_drafter(family, path, torch.float32)
    if model.mtp:
        layer = MtpModel(open_mtp(model.source), model.native, rounded=False)
    else:
        layer = Assistant(open_mtp_files(path / "assistant", model.source), model.native, rounded=False)
    there = Drafting(model, pool, layer, gpu)
    here = Drafting(model, pool, layer)
    for end, ahead, params in zip((3, 4, 62, 65), ([], [7], [], [8, 9]), SAMPLINGS, strict=True):
        ids = there.read(end)
        here.read(end)
        sampler = Sampler(params, ())
        found = there.sequence.draft_run(ids, ahead, 3, sampler.settings_after(ahead))
        assert len(found) == 3
        for token, confidence in found:
            expected, probability = sampler.draft(here.sequence.logits(ids, ahead), ahead)
            assert (token, confidence) == (expected, pytest.approx(probability, rel=2e-3))
            ahead.append(token)
        expected = here.sequence.logits(ids, ahead)
        assert math.isfinite(expected.norm())
        assert (there.sequence.logits(ids, ahead) - expected).norm() < 1e-3 * expected.norm()


def check_embedding(scheme, gpu):
    """A drafter without layers, whose matrices pass the embedding on unchanged, has it normalized as its logits."""
    embedding = pack(SCHEMES[scheme]())
    size = embedding.inputs
    joining, head = (pack(plain_matrix(torch.eye(size, inputs))) for inputs in (2 * size, size))
    none = (LayerTable * 1)()
    table = ModelTable(layers=addressof(none), hidden=size, head=head.table, norm_eps=1e-30)
    parts = DrafterParts(table, DrafterTable(embedding.table, joining.table, embedding_scale=1.0), 0)
    if embedding.table.perm:
        with pytest.raises(GpuError):
            GpuDrafter(gpu, GpuModel(gpu, table), parts)
        return
    drafter = GpuDrafter(gpu, GpuModel(gpu, table), parts)
    logits = drafter.new_logits()
    pages = torch.zeros(1, dtype=torch.int64)
    row = pages.data_ptr(), 0, 0, 0, 0, 0, 0, 0, 0, 1, 1.0, 0, 0
    for token in (0, 21, embedding.outputs - 1):
        assert drafter.run([row], torch.zeros(1, size), [token], SamplingTable(), logits)
        expected = torch.from_numpy(embedding.unpack(token, token + 1))[0]
        torch.testing.assert_close(logits, expected / expected.square().mean().sqrt())


def check_scripted_drafts(family, path, gpu, tokens=12):
    """Right, wrong and the drafter's own drafts all give the tokens and log probabilities of no drafts."""
    model, pool = model_with_drafter(family, path, device=gpu)
    prompt = tuple(IDS[:35])

    async def main():
        async with open_engine(model, pool, limits=EngineLimits(kv_cache_bytes=8 << 20, threads=1)) as engine:
            assert drafts_on_gpu(engine.backend), draft_warning(engine.backend, model)

            async def generate(mode):
                engine.backend.drafts = mode
                options = {"max_tokens": tokens, "ignore_eos": True, "logprobs": 0, "temperature": 1.0, "seed": 1}
                found = await complete(engine, prompt, **options)
                return (found.ids, found.logprobs), found.finish.stats

            plain, _ = await generate(OFF)
            for mode, hits in (("3", "1"), ("3", "0"), ("3", "110"), ("auto", "110")):
                with replayed_drafts(engine.backend, [*prompt, *plain[0]], hits):
                    found, stats = await generate(parse_draft_mode(mode))
                assert found == plain
                if mode == "3":
                    assert (stats.accepted_tokens > 0) == ("1" in hits)
                    assert (stats.accepted_tokens < stats.drafted_tokens) == ("0" in hits)
            found, stats = await generate(parse_draft_mode("2"))
            assert found == plain and stats.drafted_tokens > 0

    trio.run(main)
