"""Gemma 4's assistant models: against transformers' implementation, and that no output depends on them."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest
import torch
import trio
from safetensors.torch import load, save_file
from transformers import AutoModelForCausalLM

from meshmoe.core.errors import CheckpointError
from meshmoe.core.messages import LayerRange
from meshmoe.engine.backends.native.drafters.assistant import Assistant, AssistantDrafts
from meshmoe.engine.draft_loading import attach_mtp, draft_warning, with_draft_model
from meshmoe.engine.engine import open_engine
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.speculative import OFF, parse_draft_mode
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.mtp_files import open_mtp_files
from tests.engine.batches import Bench
from tests.engine.support import complete, pool_of
from tests.model.mtp_layers import assistant_as_gguf, make_assistant
from tests.variants import slow_except

IDS = random.Random(6).choices(range(3, 288), k=45)


@pytest.fixture(
    scope="module", params=slow_except(["gemma4_text", "gemma4_text-dense", "gemma4_text-e2b"], "gemma4_text")
)
def pair(request, tmp_path_factory):
    root = tmp_path_factory.mktemp(request.param)
    file = make_tiny_checkpoint(request.param, root / "model", seed=5) / "model.safetensors"
    factors = {"k_norm": 4.0, "q_norm": 0.25}  # so that a 16-bit KV cache has key factors
    save_file({key: one * factors.get(key.split(".")[-2], 1.0) for key, one in load(file.read_bytes()).items()}, file)
    checkpoint = Checkpoint.open(file.parent)
    return checkpoint, make_assistant(checkpoint.config, root / "assistant"), root / "assistant"


@torch.no_grad()
def reference(directory, assistant, ids, ahead):
    """The logits after each draft token, as transformers' `SinglePositionMultiTokenCandidateGenerator` gets them."""
    model = AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32)
    found = model(torch.tensor([ids[:-1]]), output_hidden_states=True, return_shared_kv_states=True)
    states, hidden, window = dict(found.shared_kv_states), found.hidden_states[-1][:, -1:], model.config.sliding_window
    states["sliding_attention"] = tuple(part[:, :, -window:] for part in states["sliding_attention"])  # as when cached
    for token in (ids[-1], *ahead):
        x = torch.cat([model.get_input_embeddings()(torch.tensor([[token]])), hidden], -1)
        output = assistant(inputs_embeds=x, position_ids=torch.tensor([[len(ids) - 1]]), shared_kv_states=states)
        hidden = output.last_hidden_state
        yield output.logits[0, 0]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("form", "dtype", "error"),
    [("hf", torch.float16, 0.02), ("F32", torch.float32, 1e-4), ("Q8_0", torch.float32, 0.1)],
)
def test_it_computes_what_transformers_does(pair, tmp_path, form, dtype, error):
    checkpoint, assistant, path = pair
    path = path if form == "hf" else assistant_as_gguf(assistant, tmp_path / "mtp-tiny.gguf", form)
    model = load_model(checkpoint, dtype)
    assert dtype == torch.float32 or all(layer.key_factors for layer in model.native.layers)
    bench = Bench(model, pool_of(checkpoint, model, model.experts))
    drafts = AssistantDrafts(Assistant(open_mtp_files(path, checkpoint), model.native, rounded=False), bench.threads)
    sequence = drafts.sequence()
    sequence.cache = bench.engine.sequence()
    for begin, end in ((0, 5), (5, 40)):
        bench.read(sequence.cache, IDS[begin : end + 3])  # three rejected drafts stay in the last block
        sequence.cache.truncate(end)
        sequence.note(begin, bench.batch.outcome()[:-3])
        sequence.logits(IDS[: end + 1], [7, 99])
        for count, wanted in enumerate(reference(checkpoint.directory, assistant, IDS[: end + 1], [7, 8])):
            found = sequence.logits(IDS[: end + 1], [7, 8][:count])
            assert (found - wanted).norm() < error * wanted.norm()
    sequence.cache.layers = ~drafts.model.layers_read
    assert sequence.logits(IDS[:41], []) is None


def test_no_output_depends_on_it(pair):
    checkpoint, _, path = pair
    model = with_draft_model(load_model(checkpoint, torch.bfloat16), path)
    pool = pool_of(checkpoint, model, model.experts)

    async def generate(mode):
        async with open_engine(model, pool, limits=EngineLimits(drafts=mode)) as engine:
            found = await complete(
                engine, tuple(IDS), max_tokens=30, ignore_eos=True, logprobs=0, temperature=3, seed=1
            )
            return (found.ids, found.logprobs), engine.backend.draft_lengths.proposed["mtp"]

    plain, _ = trio.run(generate, OFF)
    drafted, proposed = trio.run(generate, parse_draft_mode("3"))
    assert drafted == plain
    assert proposed > 10


def test_it_is_off_only_if_the_node_with_the_head_lacks_the_kv_cache(pair):
    checkpoint, _, path = pair
    model = with_draft_model(load_model(checkpoint), path)
    backend = Bench(model, pool_of(checkpoint, model, model.experts)).engine
    attach_mtp(backend, model.assistant)
    assert draft_warning(backend, model) == ""
    layers = len(model.native.layers)
    backend.remote_layers = SimpleNamespace(pipelines=((LayerRange("peer", 0, layers),),))
    assert draft_warning(backend, model) == ""
    backend.remote_layers = SimpleNamespace(pipelines=((LayerRange("peer", 0, layers - 1),),))
    assert draft_warning(backend, model).endswith("are on different nodes")


def test_an_assistant_of_another_model_is_refused(tmp_path):
    gemma = Checkpoint.open(make_tiny_checkpoint("gemma4_text", tmp_path / "gemma"))
    make_assistant(gemma.config, tmp_path / "assistant", backbone_hidden_size=32)
    with pytest.raises(CheckpointError, match="another model's assistant: pre_projection"):
        with_draft_model(load_model(gemma), tmp_path / "assistant")
    other = load_model(Checkpoint.open(make_tiny_checkpoint("qwen3_moe", tmp_path / "qwen")))
    with pytest.raises(CheckpointError, match="for a Gemma 4 model, which this is not"):
        with_draft_model(other, tmp_path / "assistant")
