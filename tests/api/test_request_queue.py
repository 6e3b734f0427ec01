"""A batch job waits for its turn, shuts nobody out, and shows in the status."""

import logging

import pytest
import trio

from meshmoe.api import request_queue
from meshmoe.cli.join import join
from meshmoe.cli.views.status_summary import summary_lines
from tests.api.support import api_of, bearer
from tests.node.local.support import in_trio, install
from tests.node.support import open_test_mesh


async def until(condition):
    with trio.fail_after(120):
        while not condition():
            await trio.sleep(0.01)


def usage_of(node, name):
    return next((key for key in node.status().usage if key.name == name), None)


def open_requests(node, name):
    return 0 if (key := usage_of(node, name)) is None else key.running + key.waiting


@pytest.mark.slow
@pytest.mark.parametrize("place", ["shared", "peer"])
@in_trio
async def test_a_batch_of_200_is_answered_and_counted_once_for_its_key(tiny, tmp_path, caplog, place):
    install(tiny(seed=1), tmp_path / "models", "Org/Small")
    caplog.set_level(logging.DEBUG, "meshmoe")
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", tiny(), 1.0, models_dir=tmp_path / "models")
        b = await mesh.add("b", None, 1.0)
        await until(b.models.status)
        anna = bearer((await b.keeper().new_key("anna", is_admin=False)).key)
        body = {"model": "small" if place == "peer" else "default", "prompt": "a confidence", "max_tokens": 2}
        answers = []
        async with api_of(a) as (at_a, _), api_of(b) as (_, tcp), trio.open_nursery() as nursery:

            async def ask():
                answers.append(await tcp.post("/v1/completions", json=body | {"ignore_eos": True}, headers=anna))

            for _ in range(200):
                nursery.start_soon(ask)
            await until(lambda: len(answers) == 200)
            assert {answer.status_code for answer in answers} == {200}
            prompt_tokens = 200 * answers[0].json()["usage"]["prompt_tokens"]
            for node in (a, b):
                await until(lambda node=node: usage_of(node, "anna") and not open_requests(node, "anna"))
                await until(lambda node=node: usage_of(node, "anna").completion_tokens == 400)
                assert (usage_of(node, "anna").requests, usage_of(node, "anna").prompt_tokens) == (200, prompt_tokens)
            metrics = (await (at_a if place == "peer" else tcp).get("/metrics")).text
        assert 'meshmoe_key_tokens_total{key="anna",kind="completion"} 400.0' in metrics
        assert "anna: 200 requests" in "\n".join(line.plain for line in summary_lines(a.status(), 100, verbose=True))
    assert caplog.text.count("/v1/completions for anna: ") == 200
    assert "confidence" not in caplog.text + metrics


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["requests", "bytes"])
@in_trio
async def test_a_full_queue_refuses_its_batch_but_not_another_key(tiny, tmp_path, monkeypatch, limit):
    body = b'{"prompt": "Hi", "max_tokens": 1}'.ljust(1000)
    if limit == "bytes":
        monkeypatch.setattr(request_queue, "BYTES_MAX", 10_000)
    async with open_test_mesh(tmp_path) as mesh:
        flags = ["--max-queue", "10"] if limit == "requests" else []
        queue_max = join.make_context("join", ["--no-settings", *flags]).params["queue_max"]
        node = await mesh.add("a", tiny(), 1.0, queue_max=queue_max)
        anna, bob = [bearer((await node.keeper().new_key(name, is_admin=False)).key) for name in ("anna", "bob")]
        released = trio.Event()
        select = node.models.select_now
        held = []

        async def select_late(name):
            if len(held) < 48:
                held.append(name)
                await released.wait()
            return await select(name)

        monkeypatch.setattr(node.models, "select_now", select_late)
        statuses = []
        async with api_of(node) as (_, tcp), trio.open_nursery() as nursery:

            async def ask(key):
                statuses.append((await tcp.post("/v1/completions", content=body, headers=key)).status_code)

            for _ in range(48 + 10 + 1):
                nursery.start_soon(ask, anna)
            await until(lambda: statuses)
            await ask(bob)
            assert (statuses, usage_of(node, "anna").waiting) == ([429, 200], 58)
            released.set()
        assert statuses[2:] == [200] * 58


@pytest.mark.parametrize(
    ("fields", "priority"),
    [({}, 0), ({"priority": -3}, -3), ({"service_tier": "flex"}, 1), ({"service_tier": "auto", "priority": 5}, 5)],
)
def test_the_engine_gets_a_requests_priority_and_whether_it_may_be_stored(served, fields, priority):
    with served.client() as client:
        client.post("/v1/completions", json={"prompt": "Hi", "store": not fields, **fields}).raise_for_status()
    (request,) = served.service.requests
    assert (request.sender.key, request.sender.priority, request.is_transient) == ("owner", priority, bool(fields))
