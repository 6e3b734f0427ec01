"""A stream that moves from node to node is, byte for byte, the stream that one node would have sent."""

import json
import re
from contextlib import AsyncExitStack
from functools import partial
from types import SimpleNamespace
from weakref import WeakKeyDictionary

import pytest
import trio
import trio.testing
from hypothesis import example, given, settings
from hypothesis import strategies as st
from starlette.requests import Request

from meshmoe.api import ollama, streaming
from meshmoe.api.anthropic import messages
from meshmoe.api.callers import CALLER_KEY, OWNER
from meshmoe.api.http import bridge as bridge_module
from meshmoe.api.http.bridge import ResponseBridge
from meshmoe.api.http.journal import Journal
from meshmoe.api.openai.chat import chat_completions
from meshmoe.api.openai.completions import completions
from meshmoe.api.openai.response_store import ResponseStore
from meshmoe.api.openai.responses import responses
from meshmoe.api.request_state import STATE_KEY, Lease, RequestState
from meshmoe.chat.origin import originating
from meshmoe.core.errors import NotReadyError, PeerError
from meshmoe.node.local.directory import Selection
from meshmoe.transport.messages import ResponseOrigin
from tests.api.chatting import CHATML, ChattingService, chat_tokenizer

ANSWER = '<think>Hm, é.</think>Look:<tool_call>{"name": "f", "arguments": {"a": "b"}}</tool_call>'
ORIGIN = ResponseOrigin(bytes(16), 1_000_000_000)
HI = [{"role": "user", "content": "Hi"}]
FUNCTION = {"name": "f", "parameters": {"type": "object"}}
TOOLS = [{"type": "function", "function": FUNCTION}]
SENT_ONCE = r'"created_at":"[^"]*"|(?<="message":\{)"id":"msg_\w+"|"id":"[^\W_]{9}"|"total_duration":\d+'
"""The times and ids that no later event repeats, and that therefore need not follow from the origin."""
ROUTES = {
    "/v1/completions": (completions, {"prompt": "Hi", "echo": True, "max_tokens": 99}),
    "/v1/chat/completions": (chat_completions, {"messages": HI, "tools": TOOLS, "logprobs": True}),
    "/v1/responses": (responses, {"input": "Hi", "tools": [{"type": "function", **FUNCTION}]}),
    "/v1/messages": (messages, {"messages": HI, "tools": [{"name": "f", "input_schema": {"type": "object"}}]}),
    "/api/chat": (ollama.chat, {"messages": HI, "tools": TOOLS}),
    "/api/generate": (ollama.generate, {"prompt": "Hi"}),
}


class Node(ChattingService):
    """Takes ``token_s`` for each token, and fails once it has generated ``fails_at`` of them."""

    def __init__(self, answer=ANSWER, fails_at=None, *, says_why=False, token_s=0.001, **options):
        super().__init__(answer, **options)
        self._left = fails_at
        self._says_why = says_why
        self._token_s = token_s
        self._power = trio.CancelScope()

    async def _write(self, request, answer):
        async for event in super()._write(request, answer):
            await trio.sleep(self._token_s)
            if self._left == 0 and self._says_why:
                raise NotReadyError("this node is stopping")
            if self._left == 0:
                self._power.cancel()
            self._left = self._left and self._left - 1
            await trio.lowlevel.checkpoint()
            yield event

    async def answer(self, path, body, bridge, send):
        async def receive():
            return {"type": "http.request", "body": json.dumps({**ROUTES[path][1], **body, "stream": True}).encode()}

        async def identify():
            return "the same"

        state = SimpleNamespace(service=self, models=self.models, stopping=trio.Event())
        state.tokenizers = WeakKeyDictionary()
        state.responses = ResponseStore()
        scope = {"type": "http", "path": path, "headers": [], "app": SimpleNamespace(state=state)}
        scope["state"] = {"connection": SimpleNamespace(gone=trio.Event(), is_tcp=True)}
        scope[CALLER_KEY] = OWNER
        lease = Lease(Selection(self.model_name), None, AsyncExitStack())
        journal = Journal(ORIGIN, bytes(bridge.journal), identify)
        scope[STATE_KEY] = RequestState(journal=journal, lease=lease, model=self)
        with self._power, originating(ORIGIN):
            response = await ROUTES[path][0](Request(scope, receive))
            await response(scope, receive, send)
            return
        raise PeerError("it died")


def streamed(path, nodes, gap_s=0.0, **body):
    """Return what a client receives if the nodes answer one after the other."""
    sent = []

    async def send(message):
        sent.append(message)

    async def main():
        bridge = ResponseBridge(SimpleNamespace(url=SimpleNamespace(path=path), scope={}), send, "chatty")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bridge.keep_alive)
            for node in nodes:
                if not bridge.has_ended and bridge.can_go_on:
                    await bridge.attempt("peer", partial(node.answer, path, body, bridge))
                    await trio.sleep(gap_s)
            if not bridge.has_ended:
                await bridge.give_up()
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert [message["type"] for message in sent].count("http.response.start") == 1
    assert [message["more_body"] for message in sent[1:]] == [True] * (len(sent) - 2) + [False]
    text = b"".join(message["body"] for message in sent[1:]).decode()
    if not gap_s:  # The clock also jumps while a node waits for a thread, which looks like a silence.
        text = text.replace(": waiting for another node\n\n", "")
    return re.sub(SENT_ONCE, '"once":0', text)


def events_of(text):
    return [json.loads(data) for data in re.findall(r"^data: (\{.*)", text, re.MULTILINE)]


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("path", ROUTES)
@settings(max_examples=4)
@given(failures=st.lists(st.tuples(st.integers(0, 65), st.booleans()), min_size=1, max_size=3))
@example(failures=[(1, False), (6, True), (57, False)])
def test_the_client_receives_the_stream_of_one_node(path, failures):
    failing = [Node(fails_at=tokens, says_why=says_why) for tokens, says_why in failures]
    alone = streamed(path, [Node()])
    assert "Look" in alone or '"L"' in alone
    assert streamed(path, [*failing, Node()]) == alone


def test_a_successor_has_the_seeds_and_generates_only_the_unfinished_choices():
    first = Node("abc", fails_at=36)
    second = Node("abc")
    choices = [event["choices"][0] for event in events_of(streamed("/v1/completions", [first, second], n=10))]
    for index in range(10):
        own = [choice for choice in choices if choice["index"] == index]
        assert "".join(choice["text"] for choice in own) == "Hiabc"
        assert [choice["finish_reason"] for choice in own if choice["finish_reason"]] == ["stop"]
    seeds = {request.sampling.seed for request in first.requests}
    assert len(seeds) == 10
    assert 0 < len(second.requests) <= 2 and all(request.sampling.seed in seeds for request in second.requests)


@pytest.mark.parametrize("path", ["/v1/messages", "/v1/responses"])
def test_keep_alives_are_part_of_the_journal(path):
    nodes = [Node(fails_at=4, token_s=2 * streaming.SILENCE_S_MAX), Node()]
    text = streamed(path, nodes, gap_s=2 * streaming.SILENCE_S_MAX)
    events = events_of(text)
    if path == "/v1/responses":
        assert [event["sequence_number"] for event in events] == list(range(len(events)))
        assert events[-1]["type"] == "response.completed" and ": waiting for another node\n\n" in text
    else:
        blocks = [(event["type"], event["index"]) for event in events if "index" in event and "delta" not in event]
        assert blocks == [(f"content_block_{end}", at) for at in range(len(blocks) // 2) for end in ("start", "stop")]
        assert events[-1]["type"] == "message_stop"


def test_a_node_with_other_tokens_or_another_prompt_is_passed_over():
    other = Node()
    other.defaults = SimpleNamespace(system_prompt="Be brief.", reasoning=None, sampling={}, stops=(), messages=())
    for stranger in (Node("<think>No" + ANSWER), Node("<think>H"), other):
        alone = streamed("/v1/chat/completions", [Node()])
        assert streamed("/v1/chat/completions", [Node(fails_at=9), stranger, Node()]) == alone


def test_a_stream_that_cannot_go_on_ends_with_the_error_that_interrupted_it(monkeypatch):
    nodes = [Node(fails_at=9, says_why=True), Node(fails_at=3)]
    assert events_of(streamed("/v1/completions", nodes))[-1]["error"]["message"] == "this node is stopping"
    monkeypatch.setattr(bridge_module, "_JOURNAL_BYTES_MAX", 100)
    message = events_of(streamed("/v1/completions", [Node(fails_at=9), Node()]))[-1]["error"]["message"]
    assert message == "chatty runs on another node, and it died: try again"


def test_every_node_takes_the_date_of_the_origin():
    tokenizer = chat_tokenizer.__wrapped__()
    tokenizer.chat_template = "{{ strftime_now('%Y-%m-%d') }}" + CHATML
    node = Node(tokenizer=tokenizer)
    streamed("/v1/chat/completions", [node])
    assert node.prompt().startswith("2001-09-09")
