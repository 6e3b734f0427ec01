"""A stream that breaks off at a peer ends with the same error event as one that fails on this node."""

import json
from types import SimpleNamespace

import pytest
import trio

from meshmoe.api.http.bridge import ResponseBridge
from meshmoe.api.request_state import STATE_KEY, RequestState
from meshmoe.core.errors import RequestError

MESSAGES = [{"role": "user", "content": "Hi"}]


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/chat/completions", {"messages": MESSAGES}),
        ("/v1/responses", {"input": "Hi"}),
        ("/v1/messages", {"messages": MESSAGES}),
        ("/api/chat", {"messages": MESSAGES}),
    ],
)
def test_a_forwarded_stream_ends_like_a_local_one(path, body, served, service):
    error = RequestError("it broke", param="input", code="invalid_value")
    service.fail_after, service.delay_s = (3, error), 0.01
    with served.client() as client:
        local = client.post(path, json={**body, "stream": True})
    end = b"\n" if path.startswith("/api/") else b"\n\n"
    *events, last, _ = local.content.split(end)
    before = end.join(events[:-1] if path == "/v1/responses" else events) + end
    sent = []

    async def send(message):
        sent.append(message.get("body"))

    async def begin(send):
        headers = [(b"content-type", local.headers["content-type"].encode())]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": before, "more_body": True})

    async def forward():
        scope = {STATE_KEY: RequestState(response_id="resp_1")}
        bridge = ResponseBridge(SimpleNamespace(url=SimpleNamespace(path=path), scope=scope), send, "model")
        await bridge.attempt("peer", begin)
        assert not bridge.can_go_on
        await bridge.give_up(error)

    trio.run(forward)
    assert sent[-1].endswith(last + end) and b"it broke" in last
    if path == "/v1/responses":
        local_failed = json.loads(events[-1].partition(b"data: ")[2])
        failed, event = (json.loads(one.partition(b"data: ")[2]) for one in sent[-1].split(end)[:2])
        assert (event["code"], event["param"]) == ("invalid_value", "input")
        assert (failed["type"], failed["response"]["id"]) == (local_failed["type"], "resp_1")
        assert failed["response"]["error"] == local_failed["response"]["error"]
        assert failed["response"]["error"] == {"code": "invalid_value", "message": "it broke"}
