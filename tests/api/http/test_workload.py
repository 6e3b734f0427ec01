"""Which requests may be answered by a peer's copy of a local model, and how their prompts are compared."""

import json
import math

import pytest

from meshmoe.api.http.workload import workload_of

HI = [{"role": "user", "content": "Hi"}]
IMAGE = [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "file:///a.png"}}]}]


def workload(path, follows_urls=True, **body):
    return workload_of(path, json.dumps(body, indent=1).encode(), is_vector=False, follows_urls=follows_urls)


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/api/generate", {"prompt": "", "keep_alive": 0}),
        ("/api/chat", {"messages": []}),
        ("/v1/messages/count_tokens", {"messages": HI}),
        ("/v1/chat/completions", {"messages": IMAGE}),
    ],
)
def test_requests_that_depend_on_their_node_stay_there(path, body):
    assert workload(path, **body) is None


def test_a_later_turn_continues_the_prompt_of_the_first():
    first = workload("/v1/messages", system="Be brief.", messages=HI * 5, max_tokens=9)
    second = workload("/v1/messages", system="Be brief.", messages=HI * 7)
    assert [size_bytes for _, size_bytes in first.prompt.prefixes[:-1]] == [64, 128, 192]
    assert second.prompt.prefixes[:3] == first.prompt.prefixes[:-1]
    assert (first.prompt.response_tokens, second.tokens_max) == (9, math.inf)
    assert workload("/v1/chat/completions", False, messages=IMAGE, max_tokens=9).tokens_max == math.inf


@pytest.mark.parametrize("value", [None, 1, -1, 1e99, 10**30, True, "x", [], [1], [{}], [{}, 1], {}, {"a": 1}])
def test_fields_of_any_type_are_left_to_the_handler(value):
    for path in ("/v1/chat/completions", "/api/chat"):
        found = workload(path, system=value, messages=value, max_tokens=value, options=value)
        assert found is None or found.prompt.prefixes
