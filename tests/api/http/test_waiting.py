"""What a client sees while a long prompt is read."""

from __future__ import annotations

import json
from itertools import islice

import pytest

from meshmoe.api import streaming
from meshmoe.core.errors import CapacityError, OverloadedError
from tests.api.serving import Served, events

PATHS = ["/v1/completions", "/v1/chat/completions"]
PROMPT = {"prompt": [7] * 100, "messages": [{"role": "user", "content": "hello"}]}
ASKED = {**PROMPT, "max_tokens": 3, "stream": True}


@pytest.fixture(autouse=True)
def sooner(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streaming, "HEADERS_S_MAX", 0.01)
    monkeypatch.setattr(streaming, "SILENCE_S_MAX", 0.02)


@pytest.mark.parametrize("path", PATHS)
def test_headers_at_once_then_empty_chunks_until_there_is_more(served: Served, path: str) -> None:
    served.service.delay_s = 60
    with served.client() as client, client.stream("POST", path, json=ASKED) as response:
        assert response.status_code == 200
        assert response.headers["content-type"].startswith("text/event-stream")
        lines = response.iter_lines()
        for line in islice(filter(None, lines), 2):
            (choice,) = json.loads(line.removeprefix("data: "))["choices"]
            assert not choice.get("text")
            assert not choice.get("delta", {}).get("content")
        served.wait_until(lambda: served.service.active == 1)
    served.wait_until(lambda: served.service.active == 0)


def test_a_keep_alive_reports_that_it_has_no_tokens(served: Served) -> None:
    served.service.stays_at = 0
    body = {**ASKED, "meshmoe": {"token_ids": True}}
    with served.client() as client, client.stream("POST", PATHS[0], json=body) as response:
        served.wait_until(lambda: served.service.active == 1)
        choices = (json.loads(line.removeprefix("data: "))["choices"][0] for line in response.iter_lines() if line)
        # On a busy machine, the first ones come before the request has its model.
        choice = next(one for one in choices if "meshmoe" in one)
    assert choice["meshmoe"] == {"token_ids": []}


def test_what_is_refused_at_once_keeps_its_status(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streaming, "HEADERS_S_MAX", 30)
    monkeypatch.setattr(streaming, "SILENCE_S_MAX", 30)
    with served.client() as client:
        for error, status in ((OverloadedError("too many wait"), 429), (CapacityError("3 MiB lack"), 503)):
            served.service.refuse = error
            assert client.post(PATHS[0], json=ASKED).status_code == status


def test_what_fails_later_is_an_event(served: Served) -> None:
    served.service.delay_s = 0.1
    served.service.fail_after = (0, CapacityError("3 MiB lack"))
    with served.client() as client, client.stream("POST", PATHS[0], json=ASKED) as response:
        assert response.status_code == 200
        *_, event = events(response)
    assert json.loads(event)["error"] == {
        "message": "3 MiB lack",
        "type": "capacity_error",
        "param": None,
        "code": None,
    }


@pytest.mark.parametrize("path", PATHS)
def test_prefill_progress_in_the_format_of_llama_cpp(served: Served, path: str) -> None:
    served.service.reads = (2, 5, 9)
    served.service.delay_s = 0.005
    for asked in (True, False):
        with served.client() as client:
            with client.stream("POST", path, json={**ASKED, "return_progress": asked}) as response:
                chunks = [json.loads(line) for line in events(response) if line.startswith("{")]
            whole = client.post(path, json={**ASKED, "return_progress": asked, "stream": False}).json()
        told = [chunk for chunk in chunks if "prompt_progress" in chunk]
        read = [chunk["prompt_progress"]["processed"] for chunk in told]
        assert read[-1:] == ([9] if asked else [])
        assert read == [count for count in (2, 5, 9) if count in read]  # what comes together is told once
        for chunk in told:
            assert chunk["prompt_progress"]["cache"] == 2
            assert chunk["prompt_progress"]["total"] == len(served.service.requests[0].prompt_ids)
            assert chunk["prompt_progress"]["time_ms"] >= 0
            (choice,) = chunk["choices"]
            assert (choice.get("text", ""), choice.get("delta", {}), choice["finish_reason"]) == ("", {}, None)
        assert whole["usage"]["completion_tokens"] == 3
