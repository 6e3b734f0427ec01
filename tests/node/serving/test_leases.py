"""A model books what its requests take, whether it is shared or not, and holds its ``--context`` or refuses it."""

import io
import json
import shutil
from contextlib import asynccontextmanager, suppress

import pytest
import trio
from PIL import Image
from trio.testing import MockClock

from meshmoe.core import resources
from meshmoe.core.errors import CapacityError
from meshmoe.encoders.vision.images import decoding_bytes
from meshmoe.engine.generation import GenerationRequest, SamplingParams
from meshmoe.engine.speculative import OFF
from meshmoe.loading.trunk import drafter_bytes_for
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.node.local import loading
from meshmoe.node.serving import leases
from meshmoe.node.serving.account import MemoryAccount, Usage
from meshmoe.node.serving.leases import ResponseLeases, overhead_bytes
from tests.engine.support import EDGE_12M
from tests.node.local.serving_support import loaded, until
from tests.node.local.support import client_of, complete, in_trio
from tests.node.serving.drafters import with_drafter
from tests.node.support import open_test_mesh
from tests.variants import slow_except

MIB = 1 << 20
VOCABULARY = 100_000
SCHEMA = {"response_format": {"type": "json_schema", "json_schema": {"name": "a", "schema": {"type": "object"}}}}


def account_with(limit_bytes):
    async def confirm(total_bytes):
        await trio.sleep(1)
        if total_bytes > limit_bytes:
            raise CapacityError("no memory")

    account = MemoryAccount(confirm)
    return account, ResponseLeases(account, VOCABULARY)


def request_with(**sampling):
    return GenerationRequest(prompt_ids=(1,) * 4000, sampling=SamplingParams(**sampling))


def test_responses_are_booked_as_they_grow_and_given_back():
    account, responses = account_with(1 << 30)

    async def respond(tokens):
        async with responses.for_request(request_with(logprobs=20)) as note_token:
            for _ in range(tokens):
                note_token()
            await trio.sleep(10)

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(respond, 10)
            nursery.start_soon(respond, 20_000)
            await trio.sleep(5)
            assert account.leases()["responses"].promised_bytes == account.usage().booked_bytes > 100 * MIB
        assert account.leases() == {}

    trio.run(main, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize("sampling", [{"logprobs": 20}, {"json_schema": "{}"}])
def test_a_request_without_memory_is_refused_before_it_starts_unless_weights_can_be_paged(sampling):
    account, responses = account_with(0)

    async def start(**sampling):
        async with responses.for_request(request_with(**sampling)):
            pass

    async def main():
        with pytest.raises(CapacityError):
            await start(**sampling)
        await start()
        assert account.usage() == Usage()
        account.may_overbook = lambda _: True
        await start(**sampling)
        assert account.usage() == Usage(leases.grammar_bytes(VOCABULARY) if "json_schema" in sampling else 0)

    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_leases_that_ask_at_once_never_get_the_same_memory():
    account, _ = account_with(100 * MIB)
    granted = []

    async def hold():
        with suppress(CapacityError):
            async with account.lease("images", 30 * MIB):
                granted.append(account.usage().booked_bytes)
                await trio.sleep(100)

    async def main():
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(hold)

    trio.run(main, clock=MockClock(autojump_threshold=0))
    assert granted == [30 * MIB, 60 * MIB, 90 * MIB]
    assert account.usage() == Usage()


def test_a_photo_is_booked_by_its_pixels_and_not_by_its_file():
    file = io.BytesIO()
    Image.new("1", (6000, 4000)).save(file, "PNG")
    assert decoding_bytes(file.getvalue()) > 4 * 6000 * 4000 > 1000 * len(file.getvalue())
    assert decoding_bytes(b"no image") == 0


@asynccontextmanager
async def serving(tmp_path, path, is_shared, **options):
    """Yield a node with one model, its client, and that model's name."""
    async with open_test_mesh(tmp_path) as mesh:
        if is_shared:
            node = await mesh.add("a", path, 1.0, **options)
        else:
            node = await mesh.add("a", None, 1.0, no_model=True, local_models=(path,), **options)
        yield node, await client_of(node, mesh), path.name


@pytest.mark.parametrize("is_shared", [False, True])
@in_trio
async def test_ps_shows_the_tables_for_a_schema_and_a_limit_refuses_them(tiny, tmp_path, monkeypatch, is_shared):
    monkeypatch.setattr(leases, "_GRAMMAR_BYTES", 256 << 10)

    async with serving(tmp_path, tiny(), is_shared) as (_, client, name):

        async def shown_bytes():
            return (await client.get("/api/ps")).json()["models"][0]["size"]

        assert (await complete(client, name)).status_code == 200
        before_bytes = await shown_bytes()
        assert before_bytes > overhead_bytes()
        with monkeypatch.context() as limited:
            limited.setattr(resources, "_limit_bytes", 1)
            refused = await complete(client, name, ignore_eos=False, **SCHEMA)
            assert (refused.status_code, "raise --memory" in refused.text) == (503, True), refused.text
            assert (await complete(client, name)).status_code == 200
        assert (await complete(client, name, ignore_eos=False, **SCHEMA)).status_code == 200
        assert await shown_bytes() > before_bytes + 32 * MIB


@in_trio
async def test_a_response_of_too_many_log_probabilities_is_refused_before_it_starts(tiny, tmp_path):
    async with serving(tmp_path, tiny(), True) as (node, client, name):
        refused = await complete(client, name, prompt=[5] * 400, echo=True, logprobs=20, n=128, max_tokens=1)
        assert (refused.status_code, "with their alternatives" in refused.text) == (400, True)
        assert node.status().serving.finished == 0


@in_trio
async def test_a_stream_needs_no_memory_for_the_alternatives_that_it_has_sent(tiny, tmp_path, monkeypatch):
    monkeypatch.setattr(leases, "_LOGPROB_BYTES", MIB)
    async with serving(tmp_path, tiny(), False, local_memory_bytes=200 * MIB) as (_, client, name):
        body = {"model": name, "prompt": "a", "max_tokens": 20, "logprobs": 20}
        assert (await client.post("/v1/completions", json=body)).status_code == 503
        assert (await client.post("/v1/completions", json=body | {"stream": True})).status_code == 200


@in_trio
async def test_an_empty_kv_cache_leaves_memory_for_a_schema(tiny, tmp_path, monkeypatch):
    monkeypatch.setattr(leases, "grammar_bytes", lambda _: 115 * MIB)
    monkeypatch.setattr(loading, "grammar_bytes", leases.grammar_bytes)
    model = shutil.copytree(tiny(), tmp_path / "long")
    config = json.loads((model / "config.json").read_bytes())
    (model / "config.json").write_text(json.dumps(config | {"max_position_embeddings": 1 << 20}))
    async with serving(tmp_path, model, False, local_memory_bytes=200 * MIB) as (_, client, name):
        response = await complete(client, name, ignore_eos=False, **SCHEMA)
        assert response.status_code == 200, response.text


@pytest.mark.parametrize("is_shared", [False, True])
@in_trio
async def test_a_context_holds_or_is_refused(tiny, tmp_path, is_shared):
    async with serving(tmp_path, tiny(), is_shared, context_tokens=300) as (_, client, name):
        assert (await complete(client, name, prompt=[5] * 292)).status_code == 200
    (tmp_path / "1").mkdir()
    async with serving(tmp_path / "1", tiny(), is_shared, context_tokens=1 << 20) as (_, client, name):
        assert (await complete(client, name)).status_code == 200, "the model's own context is all that it can have"
    options = {"context_tokens": 300, "kv_cache_bytes": 100_000}
    (tmp_path / "2").mkdir()
    async with serving(tmp_path / "2", tiny(), is_shared, **options) as (node, client, name):
        refused = await complete(client, name)
        assert (refused.status_code, "but --context asks for 300" in refused.text) == (503, True), refused.text
        await until(lambda: not loaded(node))


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 2])
@in_trio
async def test_a_switch_to_a_model_that_cannot_have_the_context_is_refused(tiny, tmp_path, nodes):
    options = {"context_tokens": 500, "kv_cache_bytes": MIB}
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", tiny(), 1.0, **options)
        if nodes == 2:
            await mesh.add("b", None, 1.0, **options)
        await mesh.settle()
        client = await client_of(node, mesh)
        worker = node.worker
        with pytest.raises(CapacityError, match=r"but --context asks for 500: lower --context, or omit --kv-cache"):
            await node.shared.commands.use(EDGE_12M)
        assert node.worker is worker
        assert (await complete(client, tiny().name)).status_code == 200
        assert await node.shared.commands.use(tiny("qwen3_next")) == ("qwen3_next", True)


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("kind", slow_except(["mtp", "assistant", "model"], "model"))
@in_trio
async def test_a_drafter_is_booked(tiny, tmp_path, kind, is_shared):
    path, options = with_drafter(kind, tiny, tmp_path / "made")

    async def shown_bytes(name, **options):
        (tmp_path / name).mkdir()
        async with serving(tmp_path / name, path, is_shared, **options) as (node, client, name):
            assert (await complete(client, name, max_tokens=1)).status_code == 200
            size_bytes = (await client.get("/api/ps")).json()["models"][0]["size"]
            return size_bytes, drafter_bytes_for(node.settings, Checkpoint.open(path))

    plain_bytes, none_bytes = await shown_bytes("plain", drafts=OFF)
    drafting_bytes, estimated_bytes = await shown_bytes("drafting", **options)
    assert none_bytes == 0
    assert 32 << 10 < drafting_bytes - plain_bytes < 2 * estimated_bytes, "tiny matrices are padded"


@in_trio
async def test_a_draft_model_that_exceeds_the_limit_is_refused_before_it_is_loaded(tiny, tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.library.needs.draft_model_bytes", lambda _: 200 * MIB)
    options = {"local_memory_bytes": 200 * MIB, "draft_model": tiny(seed=1)}
    async with serving(tmp_path, tiny(), False, **options) as (_, client, name):
        refused = await complete(client, name)
        assert (refused.status_code, "raise --local-memory" in refused.text) == (503, True)


@in_trio
async def test_a_vocabulary_that_exceeds_the_limit_is_refused_and_books_nothing(tiny, tmp_path, monkeypatch):
    monkeypatch.setattr(leases, "_TOKENIZER_BYTES", MIB)
    async with serving(tmp_path, tiny(), False, local_memory_bytes=200 * MIB) as (node, client, name):
        refused = await complete(client, name)
        assert (refused.status_code, "raise --local-memory" in refused.text) == (503, True)
        await until(lambda: not loaded(node))
