"""A stream has events whatever its request waits for, and the official clients can read it."""

from __future__ import annotations

import json
from itertools import pairwise

import anthropic
import httpx2
import openai
import pytest
import trio
from trio.testing import MockClock

from meshmoe.api import streaming
from meshmoe.api.errors import error_response
from meshmoe.api.http.early_stream import PREAMBLES, EarlyStream
from meshmoe.client.answer import NO_TLS
from meshmoe.core.errors import RequestError
from meshmoe.node.local.registry import ModelRegistry
from tests.api.chatting import ChattingService
from tests.api.serving import Served

CHAT = [{"role": "user", "content": "Hi"}]
SCHEMA = {"type": "object"}
FUNCTION = {"messages": CHAT, "tools": [{"type": "function", "function": {"name": "write", "parameters": SCHEMA}}]}
BODIES = {
    "/v1/chat/completions": FUNCTION,
    "/v1/responses": {"input": CHAT, "tools": [{"type": "function", "name": "write", "parameters": SCHEMA}]},
    "/v1/messages": {"messages": CHAT, "max_tokens": 9999, "tools": [{"name": "write", "input_schema": SCHEMA}]},
    "/api/chat": FUNCTION,
    "/api/generate": {"prompt": "Hi"},
    "/v1/completions": {"prompt": "Hi"},
}
ARGUMENTS = {"text": "one line\n" * 20}
ANSWER = "So.<tool_call>" + json.dumps({"name": "write", "arguments": ARGUMENTS}) + "</tool_call>"


class HeldService(ChattingService):
    """Stays at one place of its answer while ``is_held``, and yields tokens without text meanwhile if it ``idles``."""

    is_held = False
    idles = False
    at = 0

    async def _write(self, request, answer):
        count = 0
        async for event in super()._write(request, answer):
            while self.is_held and count == self.at:
                await trio.sleep(0.002)
                if self.idles:
                    yield type(event)(token_id=event.token_id, text="")
            count += 1
            yield event


@pytest.fixture
def service():
    return HeldService(ANSWER)


@pytest.fixture(autouse=True)
def sooner(monkeypatch):
    monkeypatch.setattr(streaming, "HEADERS_S_MAX", 0.01)
    monkeypatch.setattr(streaming, "SILENCE_S_MAX", 0.02)


def make_requests_wait(monkeypatch, is_switching):
    """Have requests wait as for a switch, for as long as a function returns True."""

    async def select_now(registry, name):
        return None if is_switching() else await registry.select(name)

    async def wait(_registry):
        await trio.sleep(0.01)

    monkeypatch.setattr(ModelRegistry, "select_now", select_now)
    monkeypatch.setattr(ModelRegistry, "wait", wait)


@pytest.fixture(params=["switch", "prefill", "call"])
def held(request, served, service, monkeypatch):
    service.is_held = True
    if request.param == "switch":
        make_requests_wait(monkeypatch, lambda: service.is_held)
    elif request.param == "call":
        service.at = 80
        service.idles = True
    return served


def official(kind, served: Served, base_url):
    http_client = httpx2.Client(transport=httpx2.HTTPTransport(verify=NO_TLS, uds=str(served.path)), timeout=30)
    return kind(base_url=base_url, api_key="x", max_retries=0, http_client=http_client)


def release_at(is_keep_alive, events, service):
    """Read all events, and let the request go on after two keep-alives."""
    found = []
    for event in events:
        found.append(event)
        if sum(map(is_keep_alive, found)) == 2:
            service.is_held = False
    return found


def test_chat_completions(held, service):
    def is_empty(event):
        return event.type == "chunk" and not event.chunk.choices[0].delta.to_dict()

    with (
        official(openai.OpenAI, held, "http://localhost/v1") as client,
        client.chat.completions.stream(model="default", **FUNCTION) as stream,
    ):
        events = release_at(is_empty, stream, service)
        message = stream.get_final_completion().choices[0].message
    assert (message.role, message.content) == ("assistant", "So.")
    assert [json.loads(call.function.arguments) for call in message.tool_calls] == [ARGUMENTS]
    assert len({(event.chunk.id, event.chunk.created) for event in events if event.type == "chunk"}) == 1
    assert sum(event.type == "tool_calls.function.arguments.delta" for event in events) > 3


def test_responses(held, service):
    with official(openai.OpenAI, held, "http://localhost/v1") as client:
        with client.responses.stream(model="default", **BODIES["/v1/responses"]) as stream:
            events = release_at(lambda event: event.type == "response.in_progress", stream, service)
            response = stream.get_final_response()
        assert client.responses.retrieve(events[0].response.id).id == response.id
    deltas = [event.delta for event in events if event.type == "response.function_call_arguments.delta"]
    assert len(deltas) > 2
    assert "".join(deltas) == response.output[1].arguments == json.dumps(ARGUMENTS)
    assert [event.sequence_number for event in events] == list(range(len(events)))
    assert sum(event.type == "response.created" for event in events) == 1


@pytest.mark.slow
@pytest.mark.parametrize("reasoning", ["", "<think>Hm.</think>"])
def test_messages_are_kept_alive_by_empty_deltas(held, service, reasoning):
    def is_empty(event):
        return event.type == "content_block_delta" and "" in event.delta.to_dict().values()

    service.answers = [reasoning + ANSWER]
    with (
        official(anthropic.Anthropic, held, "http://localhost") as client,
        client.messages.stream(model="default", **BODIES["/v1/messages"]) as stream,
    ):
        events = release_at(is_empty, stream, service)
        message = stream.get_final_message()
    ends = [(event.type, event.index) for event in events if event.type.endswith(("block_start", "block_stop"))]
    assert ends == [(f"content_block_{end}", at) for at in range(len(message.content)) for end in ("start", "stop")]
    assert "".join(block.text for block in message.content if block.type == "text") == "So."
    assert (message.content[-1].input, message.usage.input_tokens > 0) == (ARGUMENTS, True)


@pytest.mark.parametrize("max_tokens", [9999, 100])
def test_messages(served, max_tokens):
    body = {**BODIES["/v1/messages"], "max_tokens": max_tokens}
    with (
        official(anthropic.Anthropic, served, "http://localhost") as client,
        client.messages.stream(model="default", **body) as stream,
    ):
        assert sum(event.type == "input_json" for event in stream) > 1
        message = stream.get_final_message()
    is_whole = message.stop_reason == "tool_use"
    assert is_whole == (max_tokens == 9999)
    assert message.content[1].input["text"] == (ARGUMENTS["text"] if is_whole else None)


@pytest.mark.parametrize(
    ("path", "keep_alive", "last"),
    [
        ("/v1/messages", '"ping"', "message_stop"),
        ("/api/chat", '"content":""},"done":false', '"done":true'),
        ("/api/generate", '"response":"","done":false', '"done":true'),
        ("/v1/completions", '"text":""', "[DONE]"),
    ],
)
def test_the_other_streams(held, service, path, keep_alive, last):
    body = {**BODIES[path], "max_tokens": 400, "stream": True}
    with held.client() as client, client.stream("POST", path, json=body) as response:
        lines = release_at(lambda line: keep_alive in line, filter(None, response.iter_lines()), service)
    assert last in lines[-1]
    assert not any(line.startswith(":") for line in lines)


@pytest.mark.parametrize("path", BODIES)
def test_an_error_after_a_long_wait_is_an_event(served, service, monkeypatch, path):
    service.is_held = True
    make_requests_wait(monkeypatch, lambda: service.is_held)
    body = {**BODIES[path], "stream": True, "model": "unknown"}
    with served.client() as client, client.stream("POST", path, json=body) as response:
        service.is_held = False
        last = response.read().decode().strip().splitlines()[-1]
    assert "does not exist" in str(json.loads(last.removeprefix("data: "))["error"])


@pytest.mark.parametrize("path", PREAMBLES)
def test_a_peers_late_refusal_is_an_event(path):
    error = RequestError("too long", param="input", code="context_length_exceeded")
    sent = []

    async def send(message):
        sent.append(message)

    async def refuse(send):
        while len(sent) < 2:
            await trio.sleep(0.005)
        await error_response(error, path)({"type": "http"}, None, send)

    async def main():
        await EarlyStream(PREAMBLES[path](path, "m"), send).run(refuse)

    trio.run(main)
    assert sent[0]["status"] == 200
    last_event = streaming.stream_error(error, path, len(sent) - 2).rpartition(b"event: ")[2]
    assert (sent[-1]["body"].endswith(last_event), sent[-1]["more_body"]) == (True, False)


def test_a_stream_is_not_silent_for_longer_when_its_wait_for_the_model_ends():
    times = []

    async def send(_):
        times.append(trio.current_time())

    async def respond(send):
        await trio.sleep(1.9 * streaming.SILENCE_S_MAX)
        await send({"type": "http.response.start", "status": 200})
        await trio.sleep(streaming.SILENCE_S_MAX)
        await send({"type": "http.response.body", "body": b"data: [DONE]\n\n"})

    stream = lambda: EarlyStream(PREAMBLES["/v1/completions"]("/v1/completions", "m"), send).run(respond)  # noqa: E731
    trio.run(stream, clock=MockClock(autojump_threshold=0))
    assert max(after - before for before, after in pairwise(times)) < 1.01 * streaming.SILENCE_S_MAX
