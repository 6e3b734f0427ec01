"""The checks of a chaos run notice each kind of broken promise, in nodes that are scripted to break it."""

import io
import json
from functools import partial
from random import Random

import httpx2
import msgspec
import pytest
import trio
import trio.testing
from rich.console import Console

from meshmoe.api.openai.completions import CompletionBody
from meshmoe.lab.chaos.faults import Faults
from meshmoe.lab.chaos.report import Findings, show
from meshmoe.lab.chaos.run import _bad_requests, _log_problems
from meshmoe.lab.chaos.watch import held_bytes
from meshmoe.lab.chaos.waves import WaveLoad, completion_body
from meshmoe.lab.workload import Workload

ROOM_TOKENS = 300


def workload() -> Workload:
    return Workload(Random(1), lambda text: list(text.encode()), 8)


def run(function, *arguments):
    return trio.run(function, *arguments, clock=trio.testing.MockClock(autojump_threshold=0))


def error(kind: str) -> dict:
    return {"error": {"message": "something has gone wrong in this node", "type": kind}}


class ScriptedNode:
    """Generates two tokens. ``change`` overrides fields of the last chunk's choice, or replaces the chunk."""

    name = "n1"
    exit_code = None

    def __init__(self, change: dict | None = None) -> None:
        self.change = change or {}
        self.bodies: list[dict] = []

    def client(self) -> httpx2.AsyncClient:
        return httpx2.AsyncClient(transport=httpx2.MockTransport(self.answer), base_url="http://node")

    def send_signal(self, _number) -> None:
        pass

    async def status(self) -> dict:
        return {
            "peers": [{"node": "n2", "state": "alive"}, {"node": "n3", "state": "suspect"}],
            "waits": [{"what": "layers 0-7", "peers": ["n2", "n3"], "waited_s": 99.6}],
            "serving": {"active": 1, "queued": 0},
        }

    async def wait(self) -> None:
        await trio.sleep(0.05)

    async def answer(self, request: httpx2.Request) -> httpx2.Response:
        self.bodies.append(json.loads(request.content))
        await self.wait()
        first = {"text": "a", "logprobs": {"token_logprobs": [-1.0]}, "meshmoe": {"token_ids": [1]}}
        last = {"choices": [first | {"finish_reason": "length"} | self.change]}
        chunks = [{"choices": [first | {"finish_reason": None}]}, self.change if "error" in self.change else last]
        return httpx2.Response(200, text="".join(f"data: {json.dumps(chunk)}\n\n" for chunk in chunks))


class NodeThatLosesWakeUps(ScriptedNode):
    """A request advances only once the next one arrives."""

    arrived = None

    async def wait(self) -> None:
        if self.arrived is not None:
            self.arrived.set()
        self.arrived = trio.Event()
        if len(self.bodies) > 1:
            await self.arrived.wait()
        await trio.sleep(0.05)


async def load_on(node: ScriptedNode, plain: ScriptedNode, directory) -> WaveLoad:
    nodes = {"n1": node}
    faults = Faults(nodes, directory, str, trio.current_time, Random(0), None)
    load = WaveLoad(nodes, lambda _: ROOM_TOKENS, workload(), trio.current_time, Random(0), faults)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(load.compare, plain)
        async with trio.open_nursery() as asking:
            asking.start_soon(load.run, 2)
            await trio.sleep(1.0)
            load.finish()
        load.close()
    return load


def test_every_planned_request_is_a_valid_body():
    planned = workload()
    for _ in range(200):
        request = planned.draw(ROOM_TOKENS)
        body = msgspec.convert(completion_body(request), CompletionBody)
        assert (body.seed, body.max_tokens) == (request.sampling.seed, request.sampling.max_tokens)
        assert (body.response_format is None) == (request.sampling.json_schema is None)


def test_equal_responses_pass_and_the_plain_node_uses_neither_drafts_nor_a_cached_prefix(tmp_path):
    plain = ScriptedNode()
    load = run(load_on, ScriptedNode(), plain, tmp_path)
    assert _bad_requests(load) == []
    assert load.compared == len({body["cache_salt"] for body in plain.bodies}) >= load.counts["finished"] > 5
    assert {body["meshmoe"]["drafts"] for body in plain.bodies} == {"off"}


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"meshmoe": {"token_ids": [2]}}, "requests wrong"),
        ({"logprobs": {"token_logprobs": [-1.0000001]}}, "requests wrong"),
        ({"text": "b"}, "requests wrong"),
        ({"finish_reason": "stop"}, "requests wrong"),
        (error("invalid_request_error"), "requests wrong"),
        (error("server_error"), "an error that no fault explains"),
        ({"finish_reason": None}, "an error that no fault explains"),
        (error("mesh_error"), "no request has finished"),
    ],
)
def test_any_difference_is_a_problem(tmp_path, change, problem):
    load = run(load_on, ScriptedNode(change), ScriptedNode(), tmp_path)
    assert problem in _bad_requests(load)[0]


def test_a_quiet_period_exposes_a_lost_wake_up(tmp_path):
    load = run(load_on, NodeThatLosesWakeUps(), ScriptedNode(), tmp_path)
    assert "requests hung" in _bad_requests(load)[0]
    console = Console(file=io.StringIO())
    show(console, Findings(3, 30.0, 4), load.requests)
    assert "waits for layers 0-7 from n2 (alive) then n3 (suspect) for 100 s" in console.file.getvalue()


def test_a_stall_in_the_log_is_a_problem():
    line = "12:00:01 ERROR meshmoe.engine.scheduler: the scheduler has made no progress for 30 s"
    assert _log_problems("n2", f"n2 serves\n{line}\n") == [f"n2 has stalled: {line}"]
    assert _log_problems("n2", "n2 serves\n") == []


@pytest.mark.parametrize(
    ("used_bytes", "lent_bytes", "is_leak"), [(0, 0, False), (0, 64, False), (0, 96, True), (32, 0, True)]
)
def test_blocks_leak_if_they_are_in_use_or_more_are_lent_than_before(used_bytes, lent_bytes, is_leak):
    class Idle:
        async def status(self) -> dict:
            return {"kv_cache": {"used_bytes": used_bytes, "lent_bytes": lent_bytes}}

    held = run(partial(held_bytes, {"n1": Idle()}, {"n1": 64}, 5.0))
    assert held == ({"n1": (used_bytes, lent_bytes)} if is_leak else {})
