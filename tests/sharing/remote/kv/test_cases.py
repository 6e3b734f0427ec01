"""The KV cache follows a conversation to another node, a new route, a leave and a crash, with the same tokens."""

import io
import shutil
from collections import Counter
from functools import partial

import msgspec
import pytest
import torch
import trio

from meshmoe.engine.backends.native.backend import NativeBatch
from meshmoe.engine.generation import GenerationRequest
from meshmoe.engine.kvcache.layout import BLOCK_TOKENS, SNAPSHOT_TOKENS, Prefix, layer_mask
from meshmoe.engine.scheduler.layer_server import LayerServer
from meshmoe.engine.scheduler.request import block_digests
from meshmoe.engine.speculative import parse_draft_mode
from tests.emulated_gpu.device import EmulatedGpu
from tests.node.support import SEEDED
from tests.sharing.remote.kv.prefixes import at, tail_tokens
from tests.sharing.remote.kv.support import (
    ENDLESS,
    LONG,
    SHORT,
    ask,
    contexts,
    expected,
    full_blocks,
    is_protected,
    long_model,
    run_mesh,
    until,
)
from tests.sharing.remote.pipelines import run_pipelines, slow
from tests.vision_models import noise, prompted, seeing


@pytest.fixture(scope="module", params=["qwen3_moe", *slow("qwen3_next", "deepseek_v3", "gpt_oss")])
def any_model(request, model, tmp_path_factory):
    """Plain attention, recurrent state, latent attention, and sliding windows."""
    return model if request.param == "qwen3_moe" else long_model(request.param, tmp_path_factory.mktemp("kv") / "model")


@pytest.mark.slow
def test_a_context_survives_other_entry_nodes_a_new_route_and_a_crash(tmp_path, any_model):
    async def case(mesh, a, b, c):
        # Node c starts with a cold cache, and needs layers from both a and b.
        cached = SNAPSHOT_TOKENS if a.worker.model.native.state_bytes else full_blocks(SHORT)
        tokens = await expected(any_model, SHORT)
        run_pipelines(a, at(b))
        for node, shared in ((a, 0), (c, cached), (b, cached)):
            answer = await ask(node, SHORT)
            assert (answer.tokens, answer.stats.shared_tokens) == (tokens, shared)

        async def move():
            run_pipelines(a, at(c, 0, 2))
            await until(lambda: not b.worker.engine.serves_sequences)

        tokens, served = await expected(any_model, SHORT[::-1], ENDLESS), c.worker.server.rows_served
        answer = await ask(a, SHORT[::-1], ENDLESS, move)
        assert answer.tokens == tokens and not answer.stats.retries
        assert answer.stats.recomputed_tokens <= tail_tokens(a)
        assert a.worker.client.calls_by_peer["c"] > served

        async def crash():
            running = a.worker.engine._running[0]
            await until(lambda: not running.has_event_capacity and not running.busy)
            await until(lambda: is_protected(a, max(1024, running.computed - tail_tokens(a) + 1)))
            assert sorted(contexts(a)[0].standbys) == ["a", "c"] and not contexts(a)[0].unprotected
            await mesh.remove(c)

        tokens = await expected(any_model, LONG, ENDLESS)
        answer = await ask(a, LONG, ENDLESS, crash)
        assert answer.tokens == tokens and answer.stats.retries
        assert answer.stats.recomputed_tokens <= tail_tokens(a)

    run_mesh(tmp_path, any_model, case, "abc")


@pytest.mark.slow
def test_a_conversation_survives_the_crash_of_its_entry_node(tmp_path, model):
    async def case(mesh, a, b):
        first = await ask(a, LONG)
        await until(lambda: b.worker.kv.status().received_bytes and not contexts(a))
        await mesh.remove(a)
        second = await ask(b, LONG)
        assert (second.tokens, second.stats.shared_tokens) == (first.tokens, full_blocks(LONG))

    run_mesh(tmp_path, model, case)


@pytest.mark.slow
@pytest.mark.parametrize("prefilling", ["source", "receiver"])
def test_a_standby_copy_waits_while_a_gpu_prefills_at_either_end(tmp_path, model, prefilling):
    async def case(mesh, a, b):
        link = (a if prefilling == "source" else b).worker.kv.exchange.link
        asked = []
        link.prefilling_on_gpu = lambda: not asked.append(1)
        await ask(a, LONG)
        await until(lambda: len(asked) > 3)
        assert not b.worker.kv.status().received_bytes
        link.prefilling_on_gpu = lambda: False
        await until(lambda: b.worker.kv.status().received_bytes and not contexts(a))
        await mesh.remove(a)
        assert (await ask(b, LONG)).stats.shared_tokens == full_blocks(LONG)

    run_mesh(tmp_path, model, case)


@pytest.mark.slow
def test_a_leaving_node_hands_over_running_requests_and_recent_conversations(tmp_path, model):
    async def case(mesh, a, b, c):
        async def no_standby(*_):
            pass

        for node in (a, b):
            node.worker.kv.exchange.protect = no_standby
        b.network.peers.nearest_first = sorted
        earlier, steps = await ask(b, LONG[::-1]), []
        run_pipelines(a, at(b))

        async def leave():
            async with b.leave() as progress:
                async for step in progress:
                    steps.append(step.text)
                    if step.text == "waiting for running requests to move to other nodes":
                        run_pipelines(a, at(c))
            await mesh.remove(b)

        answer = await ask(a, LONG, ENDLESS, leave)
        assert answer.tokens == await expected(model, LONG, ENDLESS)
        assert not answer.stats.retries and answer.stats.recomputed_tokens <= tail_tokens(a)
        assert steps[-2:] == ["cached prefixes handed over to other nodes", "left"]
        async with a.leave() as progress:  # Whoever has taken the conversation over passes it on.
            assert [step.text async for step in progress][-1] == "left"
        await mesh.remove(a)
        again = await ask(c, LONG[::-1])
        assert (again.tokens, again.stats.shared_tokens) == (earlier.tokens, full_blocks(LONG))

    run_mesh(tmp_path, model, case, "abc")


@pytest.mark.slow
def test_a_prefix_on_the_disk_of_a_restarted_peer_is_used_and_the_copy_stays_in_ram(tmp_path, model):
    async def case(mesh, a, b):
        first = await ask(b, LONG)
        await until(lambda: len(list((tmp_path / "b").rglob("*.block"))) == 34 and not contexts(b))
        await mesh.remove(b)
        await mesh.add("b", model, 1.0, kv_disk_bytes=1 << 30)
        await until(a.worker.kv.keepers)
        a.worker.kv.exchange._receives = a.worker.kv.exchange._puller._receives = True
        second = await ask(a, LONG + SHORT[:64])
        assert second.stats.shared_tokens == full_blocks(LONG)
        assert second.tokens == await expected(model, LONG + SHORT[:64]) != first.tokens
        await until(lambda: len(list((tmp_path / "a").rglob("*.block"))) >= 2)
        assert len(list((tmp_path / "a").rglob("*.block"))) == 2

    run_mesh(tmp_path, model, case, kv_disk_bytes=1 << 30, a={"kv_sharing": "offer"})


@pytest.mark.slow
def test_draft_tokens_that_are_taken_back_are_never_published(tmp_path, model):
    async def case(mesh, a, b, c):
        prompt = (SHORT[:25] * 12)[:290]
        run_pipelines(a, at(b))
        first = await ask(a, prompt, ENDLESS)
        assert first.stats.drafted_tokens > first.stats.accepted_tokens
        longer = prompt + tuple(token for token, _ in first.tokens)
        second = await ask(c, longer)
        assert second.tokens == await expected(model, longer)
        assert second.stats.shared_tokens >= full_blocks(longer) - BLOCK_TOKENS

    run_mesh(tmp_path, model, case, "abc", drafts=parse_draft_mode("4"))


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")
def test_quantized_blocks_and_recurrent_states_move_from_a_cpu_to_a_gpu_and_back(tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.node.measure.warm_up.STEP_ROWS_MAX", 2)
    monkeypatch.setattr("meshmoe.engine.backends.native.gpu.GPU_ROWS_MAX", 256)
    monkeypatch.setattr("meshmoe.engine.kvcache.state.SNAPSHOT_TOKENS", 32)
    model = long_model("qwen3_next", tmp_path / "model", torch.bfloat16, head_dim=32)

    async def case(mesh, a, b):
        for first, second, prompt in ((a, b, SHORT[:34]), (b, a, SHORT[100:134])):
            computed, copied = await ask(first, prompt), await ask(second, prompt)
            assert (computed.stats.shared_tokens, copied.stats.shared_tokens) == (0, 32)
            assert computed.tokens == copied.tokens

    run_mesh(tmp_path, model, case, kv_cache_type="q8_0", b={"device": EmulatedGpu(), "kv_cache_bytes": 16 << 20})


@pytest.mark.slow
def test_a_prefix_with_an_image_is_shared_only_with_the_same_image(tmp_path):
    (tmp_path / "model").mkdir()
    _, processor = seeing(tmp_path / "model", "qwen3_vl_moe")
    ids = tuple(prompted(processor, [noise(1, 200, 150)], "See?")["input_ids"][0].tolist()) + SHORT[:70]

    async def with_image(node, seed):
        noise(seed, 200, 150).save(file := io.BytesIO(), "PNG")
        request = GenerationRequest(prompt_ids=ids, sampling=SEEDED)
        return await ask(
            node, node.shared.loaded().vision.place(request, [await node.shared.loaded().vision.look(file.getvalue())])
        )

    async def case(mesh, a, b):
        first, other, same = await with_image(a, 1), await with_image(b, 2), await with_image(b, 1)
        assert (other.stats.shared_tokens, same.stats.shared_tokens) == (0, full_blocks(ids))
        assert same.tokens == first.tokens != other.tokens

    run_mesh(tmp_path, tmp_path / "model", case)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen3_moe", "qwen3_next"])
def test_without_a_copy_only_the_lost_layers_are_recomputed(tmp_path, family, monkeypatch):
    model = long_model(family, tmp_path / "model")
    computed = []  # A layer's number for each of its rows. Another thread could not clear a Counter safely.
    compute = NativeBatch._compute

    async def case(mesh, a, b, c):
        def count(batch, begin, end):
            if batch._backend is a.worker.engine.backend:
                computed.extend(list(range(begin, end)) * len(batch._rows))
            compute(batch, begin, end)

        async def crash(node, successor):
            computed.clear()  # first, because recomputing begins while the node is still stopping
            run_pipelines(a, successor)
            await mesh.remove(node)

        monkeypatch.setattr(NativeBatch, "_compute", count)
        monkeypatch.setattr("meshmoe.engine.scheduler.kv_transfers.LOOK_S", 600.0)
        for prompt, node, successor in ((LONG, b, at(c, 1, 2)), (LONG[::-1], c, ())):
            run_pipelines(a, at(node, 1, 2))
            answer = await ask(a, prompt, ENDLESS, partial(crash, node, successor))
            assert answer.tokens == await expected(model, prompt, ENDLESS)
            assert answer.stats.recomputed_tokens > 1024
            rows = Counter(computed)
            assert max(rows[0], rows[2]) <= ENDLESS.max_tokens + tail_tokens(a) + BLOCK_TOKENS
        assert rows[1] > 1024

    run_mesh(tmp_path, model, case, "abc", kv_sharing="off")


@pytest.mark.slow
def test_a_peer_has_cached_a_steps_blocks_by_the_time_that_it_answers(tmp_path, any_model, monkeypatch):
    """The home node may ask for them at once, as after a repair, and recomputes what it does not find."""
    prompt = SHORT[:SNAPSHOT_TOKENS]
    prefix = Prefix(False, block_digests(prompt, []))
    submit = LayerServer.submit
    cached = []

    async def case(mesh, a, b):
        def watch(server, step):
            def answer(result):
                cached.append(b.worker.kv.exchange.cached_here(prefix, layer_mask(step.begin, step.end)))
                step.answer(result)

            submit(server, step._replace(answer=answer))

        monkeypatch.setattr(LayerServer, "submit", watch)
        run_pipelines(a, at(b))
        await ask(a, prompt, msgspec.structs.replace(SEEDED, max_tokens=1))
        assert cached[-1] * BLOCK_TOKENS == len(prompt)

    run_mesh(tmp_path, any_model, case, kv_sharing="off")


@pytest.mark.slow
def test_concurrent_requests_fetch_a_common_prefix_once(tmp_path, model):
    async def case(mesh, a, b):
        await ask(a, SHORT)
        shared = []

        async def one(token):
            shared.append((await ask(b, (*SHORT, token))).stats.shared_tokens)

        async with trio.open_nursery() as nursery:
            for token in range(3, 9):
                nursery.start_soon(one, token)
        assert shared == [full_blocks(SHORT)] * 6
        block_bytes = b.worker.kv.exchange.link.formats[0].size_bytes(0b111)
        assert b.worker.kv.status().received_bytes == full_blocks(SHORT) // BLOCK_TOKENS * block_bytes

    run_mesh(tmp_path, model, case)


@pytest.mark.slow
def test_queued_requests_reuse_a_common_prefix_that_the_first_one_prefills(tmp_path, model, monkeypatch):
    monkeypatch.setattr("meshmoe.sharing.remote.kv.pull.WORTH_S", 0.0)
    monkeypatch.setattr("meshmoe.engine.scheduler.step_plan.affordable_rows", lambda *_: BLOCK_TOKENS)

    async def case(mesh, a, b):
        async def one(prompt, shared):
            shared.append((await ask(a, prompt)).stats.shared_tokens)

        for prefix, route in ((SHORT, ()), (SHORT[::-1], at(b))):
            run_pipelines(a, route)
            shared = []
            async with trio.open_nursery() as nursery:
                for token in range(3, 6):
                    nursery.start_soon(one, (*prefix, token), shared)
            assert max(shared) >= full_blocks(SHORT) // 2

    run_mesh(tmp_path, model, case)


def test_peers_share_blocks_only_with_requests_of_the_same_cache_salt(tmp_path, model):
    async def case(mesh, a, b):
        turns = ((a, "alice"), (b, "bob"), (b, ""), (b, "alice"))
        answers = [
            await ask(node, GenerationRequest(prompt_ids=SHORT, sampling=SEEDED, cache_salt=salt))
            for node, salt in turns
        ]
        assert [answer.stats.shared_tokens for answer in answers] == [0, 0, 0, full_blocks(SHORT)]
        assert all(answer.tokens == answers[0].tokens for answer in answers)

    run_mesh(tmp_path, model, case)
