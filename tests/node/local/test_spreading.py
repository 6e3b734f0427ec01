"""A burst for a local model on real nodes: who answers, and that the answers do not change."""

from collections import Counter
from unittest.mock import patch

import pytest
import trio

from meshmoe.node.local import forwarding
from meshmoe.node.local.assignments import Assignments
from meshmoe.node.local.catalog import Catalog
from meshmoe.node.local.identity import identity_of, revision_of
from meshmoe.transport.messages import ForwardCall
from tests.encoders.embedding_files.embedding_models import make_model
from tests.node.local.serving_support import loaded, until
from tests.node.local.support import client_of, complete, in_trio, install, tokens_of
from tests.node.support import open_test_mesh, settings


async def burst(send, count=8):
    """Send requests at once. Returns their responses, and how many each peer has answered.

    All count as running until the last has ended. Otherwise, a fast machine could answer each before the next arrives.
    """
    responses = {}
    ended = []

    async def one(n):
        responses[n] = await send(n)

    with patch.object(Assignments, "finish", lambda *call: ended.append(call)):
        async with trio.open_nursery() as nursery:
            for n in range(count):
                nursery.start_soon(one, n)
    for assignments, assignment in ended:
        assignments.finish(assignment)
    assert {response.status_code for response in responses.values()} == {200}
    peers = Counter(response.headers.get("x-meshmoe-node") for response in responses.values())
    del peers[None]
    return [responses[n] for n in range(count)], peers


def offers(node, name):
    views = node.network.gossip.view.nodes.items()
    return {peer: info.offer for peer, view in views for info in view.models if info.name == name and info.offer}


def test_copies_have_one_identity_only_if_their_answers_are_the_same(tiny, tmp_path):
    def identity(source, place, template=None, is_native=True, **changes):
        directory = install(source, tmp_path / place, "Org/Small")
        if template:
            (directory / "chat_template.jinja").write_text(template, encoding="utf-8")
        (entry,) = Catalog(tmp_path / place).scan().values()
        options = settings(tmp_path, place, None, 1.0, **changes)
        return identity_of(entry, options, is_native=is_native, revision=revision_of(entry, options))

    first = identity(tiny(), "a", threads=1)
    assert identity(tiny(), "b", threads=2) == first
    others = [
        identity(tiny(seed=1), "c"),
        identity(tiny(), "d", "{{ messages }}"),
        identity(tiny(), "e", image_tokens=77),
        identity(tiny(), "f", is_native=False, threads=1),
        identity(tiny(), "g", is_native=False, threads=2),
    ]
    assert len({first, *others}) == 6


@pytest.mark.slow
@in_trio
async def test_a_burst_uses_the_equal_copies_and_survives_their_failure(tiny, tmp_path, monkeypatch):
    vectors = make_model(tmp_path / "bert")
    for name, seed in (("a", 1), ("b", 1), ("c", 2)):
        install(tiny(seed=seed), tmp_path / f"models-{name}", "Org/Small")
    for name in "ab":
        install(vectors, tmp_path / f"models-{name}", "Org/Vectors")
    async with open_test_mesh(tmp_path) as mesh:
        a, b, c = [await mesh.add(name, tiny(), 1.0, models_dir=tmp_path / f"models-{name}") for name in "abc"]
        client, *_ = [await client_of(node, mesh) for node in (a, b, c)]
        await until(lambda: len(a.models.status()) == 5 and all(node.worker.rates.times for node in (a, b, c)))
        # Equal and slow machines, beside which the network costs nothing.
        monkeypatch.setattr(type(a.worker.rates), "read_bytes_per_s", 10_000)
        monkeypatch.setattr(type(a.worker.rates), "expert_rows_per_s", 1)

        def generate(n):
            return complete(client, "small", prompt=f"Question {n}", max_tokens=None)

        def embed(n):
            return client.post("/v1/embeddings", json={"model": "vectors", "input": [f"text {n}"] * 16})

        await generate(0)
        (model,) = a.models.table.loaded.values()
        model._tokens_max = 48  # as if this node had little memory
        alone = []
        for n in range(8):
            await until(
                lambda: not a.models.table.local_entries[0].users
            )  # a response can arrive before its request has released the model
            alone.append(tokens_of(await generate(n)))
        assert loaded(b) == []
        await burst(generate)
        await until(lambda: len(offers(a, "Org/Small")) == 3)
        responses, peers = await burst(generate)
        assert ([tokens_of(one) for one in responses], list(peers)) == (alone, ["b"])

        cold, _ = await burst(embed)
        await until(lambda: len(offers(a, "Org/Vectors")) == 2)
        responses, peers = await burst(embed)
        assert ([one.json() for one in responses], list(peers)) == ([one.json() for one in cold], ["b"])

        monkeypatch.setattr(forwarding, "REPLY_S_MAX", 1.0)
        lost = []
        b.network.messenger.on(ForwardCall, lambda *call: lost.append(call))  # as if it had lost power
        responses, peers = await burst(generate)
        assert ([tokens_of(one) for one in responses], list(peers), bool(lost)) == (alone, [], True)
