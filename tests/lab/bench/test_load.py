"""The load generator against a scripted server: what it sends, what it times, what it makes of failures."""

import contextlib
import json
import os
import time
from types import SimpleNamespace
from typing import cast

import msgspec
import pytest
import trio

from meshmoe.core.errors import ConfigError
from meshmoe.lab.bench.load import (
    LoadResult,
    MeshFigure,
    TimedRequest,
    medians,
    mesh_table,
    percentile,
    run_load,
    summarise,
)
from meshmoe.lab.bench.meshes.contest import Contestant, drafting_ways
from meshmoe.lab.bench.openai_stream import ServerAddress, StreamedAnswer, parse_server
from meshmoe.lab.bench.prompts import OPENINGS, characters_for, long_text, short_prompt
from meshmoe.lab.local_mesh import LocalNode
from tests.steady_clock import SteadyClock

REPORT = {
    "decode_steps": 4,
    "drafted_tokens": 0,
    "accepted_tokens": 0,
    "decode_tokens": 4,
    "decode_rounds": 6,
    "expert_calls_local": 3,
    "expert_calls_remote": 1,
    "remote_wait_s": 0.5,
}


class Scripted:
    """A server of HTTP/1.1 that answers every request by what `answer` says, and keeps the bodies."""

    def __init__(self, answer):
        self.answer = answer
        self.bodies = []

    async def __call__(self, stream):
        received = b""
        while b"\r\n\r\n" not in received:
            received += await stream.receive_some(65536)
        head, _, body = received.partition(b"\r\n\r\n")
        length = int(head.lower().split(b"content-length: ")[1].split(b"\r\n")[0])
        while len(body) < length:
            body += await stream.receive_some(65536)
        self.bodies.append(json.loads(body))
        with contextlib.suppress(trio.BrokenResourceError):  # the client may go away in the middle
            await self.answer(stream, self.bodies[-1])


async def send_events(stream, events, pause_s=0.0):
    await stream.send_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n")
    for event in events:
        data = f"data: {event if isinstance(event, str) else json.dumps(event)}\n\n".encode()
        # In two pieces: an event need not come whole.
        for part in (data[:9], data[9:]):
            await stream.send_all(b"%x\r\n%s\r\n" % (len(part), part))
        await trio.sleep(pause_s)
    await stream.send_all(b"0\r\n\r\n")


def run(answer, requests):
    async def main():
        scripted = Scripted(answer)
        async with trio.open_nursery() as nursery:
            (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
            nursery.start_soon(trio.serve_listeners, scripted, [listener])
            server = ServerAddress("scripted", "127.0.0.1", listener.socket.getsockname()[1])
            timed = [TimedRequest(server, *request) for request in requests]
            with trio.fail_after(60):
                outcome = await run_load(timed)
            nursery.cancel_scope.cancel()
        return scripted, outcome

    return trio.run(main, clock=SteadyClock())


async def our_answer(stream, body):
    tokens = [{"choices": [{"text": "x", "meshmoe": {"token_ids": ids}}]} for ids in ([5], [6, 7], [8])]
    end = {"choices": [], "usage": {"prompt_tokens": 9}, "meshmoe": REPORT}
    await send_events(stream, [*tokens, end, "[DONE]"], 0.02)


def test_tokens_are_timed_and_counted_by_their_ids():
    scripted, outcome = run(our_answer, [("one", 4)])
    (answer,) = outcome.answers
    assert answer.error == ""
    assert answer.ids == [5, 6, 7, 8]
    assert answer.prompt_tokens == 9
    assert answer.report == REPORT
    first, second, third, fourth = answer.arrivals_s
    assert second == third
    assert 0.01 < second - first < 5
    assert fourth > third
    (body,) = scripted.bodies
    assert (body["prompt"], body["max_tokens"], body["temperature"], body["stream"]) == ("one", 4, 0, True)


def test_another_server_sends_a_token_an_event():
    async def answer(stream, body):
        tokens = [{"choices": [{"text": text, "finish_reason": None}]} for text in ("a", "", "b")]  # one is no text
        events = [*tokens, {"choices": [{"text": "", "finish_reason": "length"}]}]
        await send_events(stream, [*events, "[DONE]"])

    _, outcome = run(answer, [("one", 3)])
    assert len(outcome.answers[0].arrivals_s) == 3
    figure = summarise(outcome)
    assert figure.tokens == 3
    assert figure.rounds_per_token is None


def test_what_fails_is_counted_and_does_not_end_the_load():
    async def answer(stream, body):
        if body["prompt"] == "busy":
            text = json.dumps({"error": {"message": "come back"}}).encode()
            await stream.send_all(b"HTTP/1.1 429 No\r\ncontent-length: %d\r\n\r\n%s" % (len(text), text))
        elif body["prompt"] == "broken":
            await stream.aclose()
        elif body["prompt"] == "fails later":
            await send_events(stream, [{"choices": [{"text": "a"}]}, {"error": {"message": "lost"}}])
        elif body["prompt"] == "nonsense":
            await send_events(stream, ["{"])
        else:
            await our_answer(stream, body)

    _, outcome = run(answer, [(prompt, 4) for prompt in ("busy", "broken", "fails later", "nonsense", "fine")])
    assert [bool(answer.error) for answer in outcome.answers] == [True] * 4 + [False]
    assert outcome.answers[0].error == "come back"
    assert outcome.answers[2].error == "lost"
    figure = summarise(outcome)
    assert (figure.requests, figure.refused, figure.failed) == (5, 1, 3)
    assert figure.rounds_per_token == 1.5
    assert figure.hit_ratio == 0.75


def test_percentiles():
    assert percentile([], 0.5) == 0
    assert percentile([3.0], 0.99) == 3
    assert percentile([float(i) for i in range(100)], 0.99) == 99
    assert percentile([float(i) for i in range(100)], 0.5) == 50


def figure(tokens_per_s):
    answer = StreamedAnswer(0.0, [1.0, 1.5, 2.0], report=REPORT)
    outcome = LoadResult([answer], took_s=3 / tokens_per_s)
    return summarise(outcome, loop_late_p99_ms=1.0)


def test_the_cpu_time_of_the_servers_is_measured():
    outcome = LoadResult([StreamedAnswer(0.0, [1.0, 1.5, 2.0])], took_s=2.0)
    assert summarise(outcome, processor_s=0.006).processor_ms == pytest.approx(2)
    assert summarise(outcome, wire_bytes=9000.0).wire_bytes == pytest.approx(3000)
    assert summarise(outcome).processor_ms is None
    assert summarise(LoadResult([StreamedAnswer(0.0)]), processor_s=0.006).processor_ms is None
    known = Contestant("other", (), (SimpleNamespace(pid=os.getpid()),))
    before_s = known.processor_s()
    until_s = time.process_time() + 0.1
    while time.process_time() < until_s:
        pass
    assert 0.05 < known.processor_s() - before_s < 1
    assert Contestant("elsewhere", ()).processor_s() is None
    assert Contestant("dead", (), (SimpleNamespace(pid=1 << 30),)).processor_s() is None


def test_medians_and_tables():
    found = medians([figure(3.0), figure(30.0), figure(6.0)])
    assert found.tokens_per_s == pytest.approx(6)
    assert found.gap_p50_ms == found.token_ms == 500
    assert medians([figure(3.0), msgspec.structs.replace(figure(6.0), tokens=figure(3.0).tokens + 1)]).tokens > 0
    mine = MeshFigure(case="1 in all", contestant="ours", load=found, rtt_ms=100.0)
    assert mine.link_ms == pytest.approx(150)
    assert mine.overhead == pytest.approx(0.7)
    theirs = MeshFigure(case="1 in all", contestant="theirs", load=figure(3.0))
    table = mesh_table([mine, theirs, MeshFigure(case="4 on each node", contestant="ours", load=found)])
    assert "1 in all: ours / theirs: 2.00 times the throughput" in table
    assert table.count("times the throughput") == 1


def test_each_mesh_takes_part_once_for_each_way_to_draft():
    ours = Contestant("meshmoe", (ServerAddress("a", socket_path="a"),), nodes=(cast(LocalNode, object()),))
    theirs = Contestant("other", (ServerAddress("other", port=80),))
    assert drafting_ways([ours, theirs], ()) == [ours, theirs]
    off, four, last = drafting_ways([ours, theirs], ["off", "4"])
    assert [off.name, four.name, last.name] == ["meshmoe, drafts off", "meshmoe, drafts 4", "other"]
    assert (off.servers[0].drafts, four.servers[0].drafts, last.servers[0].drafts) == ("off", "4", "")
    assert off.nodes is four.nodes is ours.nodes


def test_prompts_differ_and_have_the_wanted_length():
    prompts = [short_prompt(domain, number) for domain in OPENINGS for number in range(9)]
    assert len(set(prompts)) == len(prompts)
    assert len(long_text(3, 5000)) == 5000
    assert long_text(3, 5000)[:4] != long_text(4, 5000)[:4]

    async def four_characters_a_token(text):
        return len(text) // 4

    assert trio.run(characters_for, 256, four_characters_a_token) == 1024


@pytest.mark.parametrize("url", ["ftp://host", "http://", "http://host:port", "127.0.0.1:80"])
def test_an_address_that_is_none(url):
    with pytest.raises(ConfigError, match="http://HOST:PORT"):
        parse_server(url)


def test_addresses():
    assert parse_server("http://127.0.0.1:8080").prefix == "/v1"
    assert parse_server("http://box:8080/api/v1/").prefix == "/api/v1"
