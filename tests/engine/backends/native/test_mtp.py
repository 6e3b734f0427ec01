"""The layer that guesses tokens: against a plain reference, and that no text depends on it."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest
import torch
import trio
from safetensors.torch import load_file
from transformers import AutoConfig, AutoModelForCausalLM

from meshmoe.engine.backends.native.drafters.mtp import MtpDrafts, MtpModel, MtpSequence, quantize_head
from meshmoe.engine.engine import open_engine
from meshmoe.engine.generation import SamplingParams
from meshmoe.engine.kvcache.blocks import ROWS_MAX, KvSequence
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.sampling.sampler import Sampler
from meshmoe.engine.speculative import AUTO, MTP, OFF, DraftLengths, parse_draft_mode
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.mtp import open_mtp
from meshmoe.native.library import Kind, ThreadPool
from meshmoe.native.matrix import pack, plain_matrix
from tests.engine.batches import Bench
from tests.engine.support import complete, pool_of
from tests.model.mtp_layers import JOINING, OTHERS, make_qwen4_with_mtp, make_with_mtp
from tests.variants import slow_except

IDS = random.Random(6).choices(range(3, 288), k=60)
GREEDY = Sampler(SamplingParams(temperature=0.0), ())


def guesses(sequence, ids, count):
    """Draft up to so many tokens greedily."""
    found = []
    while len(found) < count and (logits := sequence.logits(ids, found)) is not None:
        found.append(GREEDY.draft(logits, found)[0])
    return found


@pytest.fixture(
    scope="module",
    params=slow_except(["qwen3_5_moe_text", "qwen3_next", "deepseek_v3", "glm4_moe"], "qwen3_next", "deepseek_v3"),
)
def directory(request, tmp_path_factory):
    return make_with_mtp(request.param, tmp_path_factory.mktemp(request.param), seed=5)


def reference(directory, ids, count):
    """Tokens behind a text of which all but the last has been read, by transformers' modules in float32.

    For each token the layer reads the normalised embedding of the next one beside its own last state, normalised as for
    the head and once more; what it makes of the newest is the last state of the token that it guesses.
    """
    model = AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32)
    tensors = load_file(directory / "model.safetensors")
    config, layers = AutoConfig.from_pretrained(directory), model.config.num_hidden_layers
    config.num_hidden_layers, config.first_k_dense_replace = 1, 0
    if getattr(config, "layer_types", None):
        config.layer_types = config.layer_types[-1:]
    qwen = "mtp.fc.weight" in tensors
    before, rest, names = (
        ("mtp.layers.0.", "mtp.", JOINING) if qwen else (f"model.layers.{layers}.", f"model.layers.{layers}.", OTHERS)
    )
    joining, *norms = (tensors[f"{rest}{name}.weight"] for name in names)
    one = AutoModelForCausalLM.from_config(config, dtype=torch.float32).eval()
    own = model.model.layers[-1].state_dict()
    renamed = {key.removeprefix(before): tensor for key, tensor in tensors.items() if key.startswith(before)}
    for key in own:  # transformers keeps experts together
        if key not in renamed:
            part = {"gate_up_proj": ("gate_proj", "up_proj"), "down_proj": ("down_proj",)}[key.rpartition(".")[2]]
            renamed[key] = torch.stack(
                [torch.cat([renamed[f"mlp.experts.{e}.{p}.weight"] for p in part]) for e in range(len(own[key]))]
            )
    one.model.layers[0].load_state_dict({key: renamed[key] for key in own})
    one.model.norm.weight.data = norms[2]
    normed = []
    for weight in norms[:2]:
        normed.append(type(model.model.norm)(len(weight), config.rms_norm_eps))
        normed[-1].weight.data = weight
    with torch.no_grad():
        hidden, tokens = model.model(torch.tensor([ids[:-1]])).last_hidden_state[0], list(ids[1:])
        while True:
            embeddings = model.model.embed_tokens(torch.tensor(tokens))
            x = torch.cat([normed[0](embeddings), normed[1](hidden)], 1) @ joining.T
            states = one.model(inputs_embeds=x[None]).last_hidden_state[0]
            logits = model.lm_head(states[-1])
            if len(tokens) == len(ids) - 2 + count:
                return [*tokens[len(ids) - 1 :], int(logits.argmax())], logits
            tokens.append(int(logits.argmax()))
            hidden = torch.cat([hidden, states[-1:]])


@pytest.mark.slow_after(1)
def test_its_drafts_equal_those_of_a_plain_reference(directory):
    checkpoint = Checkpoint.open(directory)
    model = load_model(checkpoint, torch.float32, decode="lean")
    assert model.mtp is None
    bench = Bench(model, pool_of(checkpoint, model, model.experts))
    drafts = MtpDrafts(MtpModel(open_mtp(checkpoint), model.native, rounded=False), 1 << 20, bench.threads)
    text, sequence = MtpSequence(drafts), bench.engine.sequence()
    for begin, end, read in ((0, 30, 30), (30, 31, 31), (31, 37, 33), (33, 59, 59)):  # 4 of 6 tokens were wrong
        bench.read(sequence, IDS[begin:end])
        text.note(begin, bench.batch.outcome()[: read - begin])
        sequence.truncate(read) if read >= end - 16 else None
        found = guesses(text, IDS[: read + 1], 3)
        assert found == reference(directory, IDS[: read + 1], 3)[0]
    assert drafts.blocks.used_bytes > 0
    text.close()
    assert drafts.blocks.used_bytes == 0


def test_qwen4s_layer_joins_each_stream_and_passes_all_of_them_on(tmp_path):
    """The reference is a one-layer model of transformers, which gets the joined streams in place of its first ones."""
    one, own, tensors = make_qwen4_with_mtp(tmp_path)
    model_config = one.config
    size = model_config.hidden_size

    def projected(name, x):
        weight = 1 + own[f"mtp.pre_fc_norm_{name}.weight"].view(-1, size)
        return torch.rms_norm(x, (size,), eps=model_config.rms_norm_eps) * weight @ own[f"mtp.fc_{name}.weight"].T

    def expected(tokens, hidden):
        embeddings = tensors["model.embed_tokens.weight"][tokens].float()
        joined = projected("embedding", embeddings[:, None]) + projected("hidden", hidden.view(len(tokens), -1, size))
        outputs = []
        with (
            one.layers[0].register_forward_pre_hook(lambda _, given: (joined.view_as(given[0]), *given[1:])),
            one.layers[0].register_forward_hook(lambda _, __, output: outputs.append(output)),
        ):
            last = one(inputs_embeds=embeddings[None]).last_hidden_state[0, -1]
        return tensors["lm_head.weight"].float() @ last, outputs[0][0, -1:].flatten(1)

    checkpoint = Checkpoint.open(tmp_path)
    model = load_model(checkpoint, torch.float32, mtp=True)
    assert model.mtp is not None
    hidden = torch.randn(59, model.native.hidden)
    with ThreadPool(1) as threads:
        text = MtpDrafts(MtpModel(open_mtp(checkpoint), model.native, rounded=False), 1 << 20, threads).sequence()
        text.note(0, hidden)
        logits, streams = expected(IDS[1:], hidden)
        torch.testing.assert_close(text.logits(IDS, []), logits, atol=2e-4, rtol=0)
        logits, _ = expected([*IDS[1:], 7], torch.cat([hidden, streams]))
        torch.testing.assert_close(text.logits(IDS, [7]), logits, atol=2e-4, rtol=0)


def test_a_text_that_it_has_not_followed(directory):
    checkpoint = Checkpoint.open(directory)
    model = load_model(checkpoint, torch.float32, mtp=True)
    bench = Bench(model, pool_of(checkpoint, model, model.experts))
    drafts = MtpDrafts(model.mtp, 3 * model.mtp.native.block_bytes, bench.threads)
    text, hidden = MtpSequence(drafts), torch.randn(60, model.native.hidden)
    assert guesses(text, IDS, 1) == []
    text.note(0, hidden[:50])
    assert guesses(text, IDS, 1) == [], "the newest states are lacking"
    text.note(55, hidden[55:59])
    found = guesses(text, IDS, 2)
    other = MtpSequence(drafts)
    other.note(55, hidden[55:59])
    assert found == guesses(other, IDS, 2), "it has begun anew behind the gap"
    other.close()
    text.note(59, hidden[:1] * float("nan"))
    assert len(guesses(text, [*IDS, 5], 1)) == 1, "inputs in eight bits are numbers: no text ends by it"
    text.note(60, hidden.repeat(4, 1))
    assert guesses(text, [*IDS * 5, 5], 1) == [], "there is no room for so many"
    assert drafts.blocks.used_bytes == 0


def test_it_reads_a_whole_prompt_unless_that_would_hold_up_a_gpu(directory):
    checkpoint = Checkpoint.open(directory)
    model = load_model(checkpoint, torch.float32, mtp=True)
    hidden = torch.randn(599, model.native.hidden)
    ids = IDS * 10
    with ThreadPool(1) as threads:
        drafts = MtpDrafts(model.mtp, 1 << 20, threads)

        def logits(*cuts):
            sequence = drafts.sequence()
            for begin, end in pairwise(cuts):
                sequence.catch_up(ids)
                sequence.note(begin, hidden[begin:end])
            return sequence.logits(ids, [])

        whole, _ = drafts.read(KvSequence(drafts.blocks), ids[1:], model.mtp.told(hidden.numpy()))
        assert torch.equal(logits(0, 599), whole)
        assert torch.equal(logits(0, 300, 310, 590, 599), whole)
        drafts.device.problem = "the GPU has no memory for it"
        assert torch.equal(logits(0, 599), logits(599 - ROWS_MAX, 599))
        assert not torch.equal(logits(0, 599), whole)


@pytest.mark.parametrize("mode", ["1", "3", "auto"])
@pytest.mark.slow
def test_no_text_depends_on_it(directory, mode):
    checkpoint = Checkpoint.open(directory)
    model = load_model(checkpoint, torch.bfloat16, mtp=True)
    pool = pool_of(checkpoint, model, model.experts)
    prompts = [tuple(IDS), tuple(IDS[:9]), tuple(IDS * 5)]

    async def texts(drafts):
        found, stats = {}, []
        async with open_engine(model, pool, limits=EngineLimits(drafts=drafts)) as engine:

            async def ask(prompt, **options):
                result = await complete(engine, prompt, max_tokens=24, ignore_eos=True, logprobs=0, **options)
                found[prompt, *options.values()] = result.ids, result.logprobs
                stats.append(result.finish.stats)

            for prompt in prompts:
                await ask(prompt)
                await ask(prompt, temperature=0.9, seed=4)
            async with trio.open_nursery() as nursery:
                for prompt in prompts:
                    nursery.start_soon(lambda p=prompt: ask(p, temperature=1.0, seed=5))
            assert engine.backend.mtp.blocks.used_bytes == 0
        return found, stats

    plain, _ = trio.run(texts, OFF)
    drafted, stats = trio.run(texts, parse_draft_mode(mode))
    assert drafted == plain
    if mode != "auto":
        assert all(one.drafted_tokens > 0 for one in stats)
        assert all(one.decode_tokens == one.decode_steps + one.accepted_tokens for one in stats)


def test_whether_it_pays_is_measured():
    lengths = DraftLengths()
    assert lengths.promise(MTP, 0, 4) > 1, "it is tried"
    lengths.step_times = lambda: (0.070, 0.030)
    for _ in range(40):
        lengths.guessed(1, 0.010, MTP)
        lengths.checked(MTP, hit=True)
    assert lengths.promise(MTP, 0, 4) > 1.3
    for _ in range(40):
        lengths.guessed(1, 0.090, MTP)
    assert lengths.promise(MTP, 0, 4) == 1, "guesses take too long"
    assert AUTO.kind == "auto"


def test_a_head_in_four_bits():
    weights = torch.randn(9000, 64)
    coarse = quantize_head(pack(plain_matrix(weights)))
    assert torch.equal(
        torch.from_numpy(coarse.unpack()), torch.from_numpy(pack(plain_matrix(weights), None, Kind.Q4_0).unpack())
    )
