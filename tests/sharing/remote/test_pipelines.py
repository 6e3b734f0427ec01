"""Layer ranges over real sockets: the tokens of one node alone, whatever the node asked makes of the question."""

from __future__ import annotations

import itertools
import random
import threading
from unittest.mock import Mock

import msgspec
import pytest
import torch
import trio

from meshmoe.core.config import LinkShape
from meshmoe.core.messages import Lane, LayerRange, SequenceRows
from meshmoe.engine.backends.native.backend import NativeBatch
from meshmoe.engine.backends.native.families import FAMILIES
from meshmoe.engine.pipeline.times import RouteTimes
from meshmoe.engine.routing.health import RouteHealth
from meshmoe.engine.speculative import parse_draft_mode
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.native.library import LayerTable, SamplingTable
from meshmoe.network.transfers.calls import CallTable, pack_tensor
from meshmoe.transport.emulation.links import open_impaired_transport
from meshmoe.transport.messages import PipelineCall, PipelineFailed, PipelineReply
from tests.model.gguf.gguf_variants import FIXTURES
from tests.model.mtp_layers import make_with_mtp
from tests.node.support import GREEDY, SEEDED, open_test_mesh, written, written_alone
from tests.sharing.remote.pipelines import fix_routes, run_pipelines, slow

PROMPT = tuple(random.Random(4).choices(range(3, 200), k=300))

GENERAL = next(family for family in ("hunyuan_v1_moe", "flex_olmo", "dbrx") if family not in FAMILIES)
"""What transformers' modules compute."""


def model_of(family, tmp_path_factory):
    return make_tiny_checkpoint(family, tmp_path_factory.mktemp("pipelines") / "model", dtype=torch.float32)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return model_of("qwen3_moe", tmp_path_factory)


@pytest.fixture(scope="module", params=["qwen3_moe", *slow("glm5_next_text", GENERAL)])
def either_model(request, tmp_path_factory):
    """One that the C library computes, one with several hidden states a token, one that transformers' modules do."""
    return model_of(request.param, tmp_path_factory)


@pytest.fixture(
    scope="module",
    params=[
        "qwen3_moe",
        "qwen3_next",
        *slow(GENERAL, "deepseek_v3", "glm_moe_dsa", "deepseek_v4", "qwen4_exp_text", "mistral_large4_text"),
        *slow("inkling2_loop_text"),
    ],
)
def any_model(request, tmp_path_factory):
    """Keys and values, a state beside them, latents, some that are picked; what transformers' modules compute."""
    return model_of(request.param, tmp_path_factory)


def run(tmp_path, model, case, share=0.3, **settings):
    """Run ``case(asker, holder, layers)``: the holder computes all layers for the asker, and has all experts."""

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            asker = await mesh.add("asker", model, share, **settings)
            holder = await mesh.add("holder", model, 1.0)
            await mesh.settle()
            layers = asker.worker.model.config.num_hidden_layers
            run_pipelines(asker, ((LayerRange("holder", 0, layers),),))
            with trio.fail_after(60):
                relay = asker.worker.engine.backend.relay
                while relay is not None and "holder" not in relay.reached:
                    await trio.sleep(0.05)
                await case(asker, holder, layers)

    trio.run(main)


@pytest.mark.slow
def test_all_layers_at_a_peer_and_two_requests_at_once(tmp_path, any_model):
    async def case(asker, holder, layers):
        expected, found = await written_alone(any_model, [PROMPT], [GREEDY, SEEDED]), {}

        async def ask(sampling):
            found[sampling.seed] = await written(asker, PROMPT, sampling)

        for _ in range(2):  # the second time their beginning is known, at home and at the peer
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask, GREEDY)
                nursery.start_soon(ask, SEEDED)
            assert [found[None], found[7]] == expected
        counts = asker.worker.client.pipeline_calls
        assert counts["answered"] == counts["sent"] >= 12
        assert (counts["relayed"] > 12) == (asker.worker.model.native is not None)
        (computed,) = [peer.expert_calls for peer in asker.status().peers if peer.node == "holder"]
        assert computed == sum(stats.expert_calls_remote for stats in asker.worker.serving.recent) > 0

    run(tmp_path, any_model, case)


@pytest.mark.slow
def test_every_decode_step_shows_the_time_of_each_stage(tmp_path, model, monkeypatch):
    samples = []
    monkeypatch.setattr(RouteTimes, "add", lambda _, step: step.position is None and samples.append(step.peers_s))

    async def case(asker, holder, layers):
        await written(asker, PROMPT, GREEDY)
        assert len(samples) >= asker.worker.client.pipeline_calls["relayed"] > 6
        assert all(times_s["holder"] > 0 for times_s in samples)

    run(tmp_path, model, case)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["refused", "lost on the way", "no answer to this step"])
def test_steps_that_cannot_be_relayed_go_by_python(tmp_path, model, fault, monkeypatch):
    async def case(asker, holder, layers):
        (expected,) = await written_alone(model, [PROMPT], [GREEDY])
        relay = asker.worker.engine.backend.relay
        if fault == "refused":
            holder.worker.engine.backend.relay.prepare = lambda *_: None
        elif fault == "lost on the way":
            monkeypatch.setattr("meshmoe.sharing.remote.direct.STEP_BUDGET_S", 0.2)
            relay.ask_layers = lambda *_: 1
        else:
            relay.take_layers = lambda *_: None
        assert await written(asker, PROMPT, GREEDY) == expected
        counts = asker.worker.client.pipeline_calls
        assert not counts["relayed"] and not counts["failed"]

    run(tmp_path, model, case)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen3_moe", "qwen3_next", "deepseek_v4"])
@pytest.mark.parametrize("drafts", ["off", "3"])
def test_texts_pass_the_ends_of_pages_without_a_refusal(tmp_path, tmp_path_factory, family, drafts):
    model, long = model_of(family, tmp_path_factory), msgspec.structs.replace(GREEDY, max_tokens=80)

    async def case(asker, holder, layers):
        (expected,) = await written_alone(model, [PROMPT[:215]], [long])
        assert await written(asker, PROMPT[:215], long) == expected
        assert not holder.worker.engine.backend.relay._table.refused
        relayed = asker.worker.client.pipeline_calls["relayed"]
        assert relayed > (64 if drafts == "off" else 8)
        (peer,) = [peer for peer in asker.status().peers if peer.node == "holder"]
        assert peer.received_bytes > asker.network.messenger.transport.stats("holder").received_bytes + 100 * relayed

    run(tmp_path, model, case, drafts=parse_draft_mode(drafts))


@pytest.mark.slow
def test_relayed_steps_pass_emulated_links(tmp_path, model):
    async def case(asker, holder, layers):
        (expected,) = await written_alone(model, [PROMPT], [GREEDY])
        began_s = trio.current_time()
        assert await written(asker, PROMPT, GREEDY) == expected
        relayed = asker.worker.client.pipeline_calls["relayed"]
        assert trio.current_time() - began_s > 0.05 * relayed > 0

    run(
        tmp_path,
        model,
        case,
        links={"holder": LinkShape(rtt_s=0.1, rate_bytes_per_s=1e8)},
        emulate=open_impaired_transport,
    )


@pytest.mark.slow
def test_who_asks_before_it_can_be_answered_gets_its_answer(tmp_path, model):
    """A box that has slept: its peers hear it again before they have a connection to it."""

    async def case(asker, holder, layers):
        (expected,) = await written_alone(model, [PROMPT], [GREEDY])
        transport, endpoints = holder.network.messenger.transport, asker.network.endpoints
        async with trio.open_nursery() as nursery:

            async def wake():
                await trio.sleep(1.0)
                transport.connect("asker", endpoints)

            transport.disconnect("asker")
            nursery.start_soon(wake)
            assert await written(asker, PROMPT, GREEDY) == expected
        assert not asker.worker.client.pipeline_calls["failed"]

    run(tmp_path, model, case)


def test_a_request_survives_a_message_lost_on_any_hop(tmp_path, model, monkeypatch):
    """Every node stays alive and connected to the home node, so only the silence can reveal the loss."""
    monkeypatch.setattr("meshmoe.sharing.remote.progress.REPORT_INTERVAL_S", 0.02)
    monkeypatch.setattr("meshmoe.sharing.remote.progress.TRANSIT_FACTOR", 0)
    monkeypatch.setattr("meshmoe.engine.routing.health._NODE_S_MIN", 600.0)  # or a stall allows a second attempt
    prompt, lost = PROMPT[:9], []

    def lose(_, decoded):
        lost.append(decoded)
        monkeypatch.setattr("meshmoe.sharing.remote.progress.SILENCE_S", 0.0)  # instead of waiting it out

    async def main():
        (expected,) = await written_alone(model, [prompt], [GREEDY])
        async with open_test_mesh(tmp_path) as mesh:
            home, second, third = [await mesh.add(name, model, 1.0) for name in ("home", "second", "third")]
            await mesh.settle()
            run_pipelines(home, ((LayerRange("second", 0, 2), LayerRange("third", 2, 3)),))
            for receiver, kind in ((second, PipelineCall), (third, PipelineCall), (home, PipelineReply)):
                handlers = receiver.network.messenger._handlers
                handler, handlers[kind] = handlers[kind], lose
                monkeypatch.setattr("meshmoe.sharing.remote.progress.SILENCE_S", 600.0)
                home.worker.engine.backend.health = RouteHealth()
                with trio.fail_after(30):
                    assert await written(home, prompt, GREEDY) == expected
                handlers[kind] = handler
                assert isinstance(lost.pop().message, kind) and not lost

    trio.run(main)


@pytest.mark.slow
def test_a_slow_node_reports_progress_until_it_answers(tmp_path, model, monkeypatch):
    monkeypatch.setattr("meshmoe.sharing.remote.progress.REPORT_INTERVAL_S", 0.02)
    monkeypatch.setattr("meshmoe.node.reporting.WAIT_SHOWN_S", 0.0)
    prompt = PROMPT[:9]

    async def case(asker, holder, layers):
        (expected,) = await written_alone(model, [prompt], [GREEDY])
        engine, held, waits = holder.worker.engine, [], []
        engine.compute_layers = held.append

        def reported(sender, numbers):
            if held:
                assert (sender, numbers) == ("holder", [held[0].call])
                waits.extend(asker.status().waits)
                del engine.compute_layers
                engine.compute_layers(held.pop())

        asker.worker.client._watch.reported = reported
        assert await written(asker, prompt, GREEDY) == expected
        assert (f"layers 0-{layers - 1}", ["holder"]) in [(wait.what, wait.peers) for wait in waits]
        assert not holder.worker.server._progress._held

    run(tmp_path, model, case)


WAYS = {
    "home begins and ends": ((LayerRange("second", 1, 2),),),
    "home in the middle": ((LayerRange("second", 0, 1),), (LayerRange("third", 2, 3),)),
    "one after the other": ((LayerRange("second", 0, 2), LayerRange("third", 2, 3)),),
}


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_chunks_of_a_long_prompt_follow_each_other(tmp_path, either_model, way):
    model = either_model
    prompts = [PROMPT + PROMPT[:180], PROMPT[::-1]]

    async def main():
        expected, found = await written_alone(model, prompts, [GREEDY]), {}
        async with open_test_mesh(tmp_path) as mesh:
            for name in ("home", "second", "third"):
                await mesh.add(name, model, 1.0)
            home = mesh.nodes[0]
            await mesh.settle()
            run_pipelines(home, WAYS[way])

            calls, at_once = home.network.calls, threading.Event()

            def begin(question):
                if len(calls) >= 2:
                    at_once.set()
                return CallTable.begin(calls, question)

            def settle(*answer):
                at_once.wait(2)  # briefly, since this may be trio's thread, which has the next chunk to send
                return CallTable.settle(calls, *answer)

            calls.begin, calls.settle = begin, settle

            async def ask(at):
                found[at] = await written(home, prompts[at], GREEDY)

            with trio.fail_after(60):
                async with trio.open_nursery() as nursery:
                    for at in range(len(prompts)):
                        nursery.start_soon(ask, at)
            assert at_once.is_set(), "chunks are under way at the same time"
            assert [found[at] for at in range(len(prompts))] == expected
            assert not home.worker.client.pipeline_calls["failed"]
            assert home.worker.client.pipeline_calls["answered"] >= len(WAYS[way]) * (4 + 3)

    trio.run(main)


@pytest.mark.slow
def test_a_sequence_that_the_peer_has_forgotten_is_prefilled_again(tmp_path, any_model):
    async def case(asker, holder, layers):
        (expected,) = await written_alone(any_model, [PROMPT], [GREEDY])
        remembered = holder.worker.server.engine.backend.blocks

        async with trio.open_nursery() as nursery:
            nursery.start_soon(written, asker, PROMPT, GREEDY)
            for _ in range(100):
                await trio.sleep(0.002)
                holder.worker.server.engine.compute.job_loop.tell(lambda _: remembered.reclaim(), None)
            nursery.cancel_scope.cancel()
        assert await written(asker, PROMPT, GREEDY) == expected

    run(tmp_path, any_model, case)


@pytest.mark.parametrize("family", ["qwen3_next", "deepseek_v3"])
@pytest.mark.slow
def test_drafts_of_the_mtp_layer(tmp_path, tmp_path_factory, family):
    """Made at home of what comes back, also once a peer has forgotten the sequence."""
    model = make_with_mtp(family, tmp_path_factory.mktemp("mtp") / "model", dtype=torch.float32)

    async def case(asker, holder, layers):
        expected = await written_alone(model, [PROMPT], [GREEDY, SEEDED])
        remembered = holder.worker.server.engine.backend.blocks
        for pipelines in (((LayerRange("holder", 0, layers),),), ((LayerRange("holder", 0, layers - 1),),)):
            run_pipelines(asker, pipelines)
            for sampling, wanted in zip((GREEDY, SEEDED), expected, strict=True):
                guessing = msgspec.structs.replace(sampling, drafts=parse_draft_mode("2"))
                assert await written(asker, PROMPT, guessing) == wanted
                holder.worker.server.engine.compute.job_loop.tell(lambda _: remembered.reclaim(), None)
        assert asker.worker.server.engine.backend.mtp.blocks.used_bytes == 0

    run(tmp_path, model, case)


@pytest.mark.slow
def test_a_peer_computes_the_head_of_a_padded_vocabulary(tmp_path, monkeypatch):
    model = make_tiny_checkpoint("inkling2_text", tmp_path / "model", dtype=torch.bfloat16)
    prompt = PROMPT[:40]
    sampling = msgspec.structs.replace(SEEDED, logprobs=None, presence_penalty=0.5, repetition_penalty=1.2)

    async def case(asker, _holder, layers):
        run_pipelines(asker, [(LayerRange("holder", 0, layers),)])
        monkeypatch.setattr(NativeBatch, "logits", Mock(side_effect=AssertionError("no node needs logits")))
        found = await written(asker, prompt, sampling)
        monkeypatch.undo()
        assert [found] == await written_alone(model, [prompt], [sampling])

    run(tmp_path, model, case, drafts=parse_draft_mode("off"))


def reply_to(decoded, rows=None, columns=64, dtype=torch.float32, value=0.0, chosen=None):
    """What a right answer looks like, of zeros, with something changed."""
    count = rows or sum(sequence.rows for sequence in decoded.message.sequences)
    hidden = torch.full((count, columns), value, dtype=dtype)
    return PipelineReply(id=decoded.message.id), chosen or bytes(2 * 3 * count * 2), pack_tensor(hidden)


ODD = {
    "silence and then the end of the connection": None,
    "refusal": lambda decoded: (PipelineFailed(id=decoded.message.id, reason="busy"), b"", None),
    "another number of rows": lambda decoded: reply_to(decoded, rows=77),
    "another shape": lambda decoded: reply_to(decoded, columns=32),
    "another dtype": lambda decoded: reply_to(decoded, dtype=torch.float16),
    "no numbers": lambda decoded: reply_to(decoded, value=float("nan")),
    "experts that there are not": lambda decoded: reply_to(decoded, chosen=b"\x7f" * 2 * 3 * 2 * 9),
    "nothing but a message": lambda decoded: (PipelineReply(id=decoded.message.id), b"", None),
}


@pytest.mark.slow
def test_what_is_not_an_answer_costs_time_and_no_token(tmp_path, model):
    prompt = PROMPT[:9]

    async def case(asker, holder, layers):
        (expected,) = await written_alone(model, [prompt], [GREEDY])
        calls = 0
        for what, answer in ODD.items():

            def called(parcel, decoded, answer=answer):
                nonlocal calls
                calls += 1
                if answer is None:
                    asker.network.calls.fail_peer("holder", "gone")
                    return
                message, data, tensor = answer(decoded)
                holder.network.messenger.post("asker", Lane.DATA, message, data, tensor=tensor)

            holder.network.messenger.on(PipelineCall, called)
            asker.worker.engine.backend.health = RouteHealth()
            before = calls
            assert await written(asker, prompt, GREEDY) == expected, what
            assert calls == before + 1, f"{what}: it is left alone for a while then"

    run(tmp_path, model, case)


@pytest.mark.parametrize(
    ("is_quantized", "good_steps"),
    [
        pytest.param(True, 3, id="relayed, quantized head"),
        pytest.param(True, 0, id="prefill, quantized head", marks=pytest.mark.slow),
        pytest.param(False, 3, id="relayed", marks=pytest.mark.slow),
    ],
)
def test_a_request_leaves_a_last_node_that_computes_nan(tmp_path, model, is_quantized, good_steps):
    """Only its tokens come back, so the home node never sees the numbers."""
    if is_quantized:
        model = FIXTURES / "qwen3moe-Q4_K_M.gguf"
    prompt = (5, 40, 41)
    sampling = msgspec.structs.replace(SEEDED, logprobs=None, max_tokens=8, drafts=parse_draft_mode("off"))

    async def case(asker, holder, layers):
        (expected,) = await written_alone(model, [prompt], [sampling])
        last_layer = (LayerTable * layers).from_address(holder.worker.engine.backend.residents.model.layers)[-1]
        layers_call = asker.worker.engine.backend.direct.layers
        steps = itertools.count()
        not_numbers = torch.full((holder.worker.model.config.hidden_size,), torch.nan)

        def damaging(*step):
            if next(steps) == good_steps:
                last_layer.post_norm = not_numbers.data_ptr()
            return layers_call(*step)

        asker.worker.engine.backend.direct.layers = damaging
        fix_routes(asker, home_heads=())
        assert await written(asker, prompt, sampling) == expected
        assert asker.worker.serving.recent[-1].retries

    run(tmp_path, model, case, share=1.0)


HIDDEN = torch.zeros(2, 64)
CALL = PipelineCall(
    id=7, home="asker", ranges=[LayerRange("holder", 1, 2)], sequences=[SequenceRows(99, 0, 2)], budget_ms=1000
)
BAD_CALLS = {
    "layers that there are not": {"ranges": [LayerRange("holder", 1, 77)]},
    "no layers": {"ranges": [LayerRange("holder", 1, 1)]},
    "for somebody else": {"ranges": [LayerRange("asker", 1, 2)]},
    "a sequence twice": {"sequences": [SequenceRows(99, 0, 1), SequenceRows(99, 0, 1)]},
    "a sequence longer than the model allows": {"sequences": [SequenceRows(99, 1 << 31, 2)]},
    "sampling before the last layer": {"sampled": (0,), "sampling": bytes(SamplingTable(top_p=1.0))},
    "sampling that is cut short": {"ranges": [LayerRange("holder", 1, 3)], "sampled": (0,), "sampling": b"short"},
    "tokens where there should be none": {"tokens": [5, 5]},
    "fewer hidden states than rows": {"sequences": [SequenceRows(99, 0, 3)]},
    "tokens that there are not": {"ranges": [LayerRange("holder", 0, 2)], "tokens": [5, 1 << 30]},
}


def test_a_call_that_is_none_is_its_senders_fault(tmp_path, model):
    async def case(asker, holder, layers):
        desk, faults = asker.network.messenger, holder.network.messenger.faults
        for number, (what, changes) in enumerate(BAD_CALLS.items(), 1):
            bad = msgspec.structs.replace(CALL, **changes)
            await desk.send("holder", Lane.DATA, bad, b"", tensor=pack_tensor(HIDDEN))
            with trio.fail_after(60):
                while faults["bad_message"] < number:
                    await trio.sleep(0.01)
            assert faults["bad_message"] == number, what
        heard = []
        desk._handlers[PipelineFailed] = lambda parcel, decoded: heard.append(decoded.message.reason)
        desk._handlers[PipelineReply] = lambda parcel, decoded: heard.append("answered")
        unknown = msgspec.structs.replace(CALL, sequences=[SequenceRows(98, 3, 2)])
        for call in (CALL, unknown):
            await desk.send("holder", Lane.DATA, call, b"", tensor=pack_tensor(HIDDEN))
        while len(heard) < 2:
            await trio.sleep(0.01)
        assert sorted(heard) == ["answered", "forgotten"]

    run(tmp_path, model, case)


@pytest.mark.slow
def test_no_range_begins_with_a_layer_that_sees_what_the_one_before_it_has_picked(tmp_path, tmp_path_factory):
    async def case(asker, holder, layers):
        asked = [msgspec.structs.replace(CALL, ranges=[LayerRange("holder", begin, 3)]) for begin in (1, 2)]
        heard = []
        asker.network.messenger._handlers[PipelineReply] = lambda *_: heard.append("answered")
        for call in asked:
            await asker.network.messenger.send("holder", Lane.DATA, call, b"", tensor=pack_tensor(HIDDEN))
        while not (heard and holder.network.messenger.faults["bad_message"]):
            await trio.sleep(0.01)
        assert asker.worker.routes.router._begins == [0, 1, 3]

    run(tmp_path, model_of("glm_moe_dsa", tmp_path_factory), case)
