"""A request that leaves a field out gives what a request with the node's default in that field gives."""

import random

import httpx2
import pytest

from meshmoe.chat.defaults import RequestDefaults
from meshmoe.cli.join_options import SAMPLING_DEFAULTS
from tests.api.chatting import ChattingService
from tests.api.scripted import ScriptedService
from tests.api.serving import Served

HELLO = [{"role": "user", "content": "Hi"}]
BODIES = {
    "/v1/chat/completions": {"messages": HELLO},
    "/v1/responses": {"input": "Hi"},
    "/v1/messages": {"messages": HELLO, "max_tokens": 9},
    "/api/chat": {"messages": HELLO},
    "/api/generate": {"prompt": "Hi"},
    "/v1/completions": {"prompt": "Hi"},
}
VALUES = {
    "system": ("Be brief.", "Be kind."),
    "reasoning": ("off", "on", "low", "high"),
    "temperature": (0.0, 0.3),
    "top_k": (0, 7),
    "top_p": (0.5, 1.0),
    "min_p": (0.0, 0.25),
    "repetition_penalty": (1.0, 1.25),
    "frequency_penalty": (0.0, 0.5),
    "presence_penalty": (0.0, 1.5),
}


def body_with(path, values):
    """Write values into a request as the clients of its API do."""
    body = {**BODIES[path], "stream": False}
    sampling = {name: values[name] for name in SAMPLING_DEFAULTS if name in values}
    body |= {"options": sampling} if path.startswith("/api/") else sampling
    if path == "/v1/completions":
        return body
    if system := values.get("system"):
        if path == "/v1/chat/completions":
            body["messages"] = [{"role": "system", "content": system}, *HELLO]
        else:
            body["instructions" if path == "/v1/responses" else "system"] = system
    if effort := values.get("reasoning"):
        if path.startswith("/api/"):
            body["think"] = {"off": False, "on": True}.get(effort, effort)
        elif path == "/v1/messages":
            body["thinking"] = {"type": "disabled" if effort == "off" else "enabled"}
            body["output_config"] = {} if effort in ("off", "on") else {"effort": effort}
        else:
            body["reasoning"] = {"effort": effort}
    return body


@pytest.fixture(scope="module")
def generated(tmp_path_factory):
    """Returns the prompt and the sampling parameters of a request to a node with some defaults."""
    service = ChattingService("Yes.")
    service.sampling = {"top_k": 20, "repetition_penalty": 1.1}  # what the model recommends
    path = tmp_path_factory.mktemp("node") / "s"
    transport = httpx2.HTTPTransport(uds=str(path))
    with Served(service, path), httpx2.Client(transport=transport, base_url="http://node") as client:

        def generate(route, defaults, body):
            sampling = {name: defaults[name] for name in SAMPLING_DEFAULTS if name in defaults}
            service.defaults = RequestDefaults(defaults.get("system", ""), defaults.get("reasoning"), sampling)
            client.post(route, json=body).raise_for_status()
            return service.prompt(), service.requests[-1].sampling

        generate.service = service
        yield generate


@pytest.mark.parametrize("path", BODIES)
@pytest.mark.slow
def test_a_default_acts_as_the_field_would_and_yields_to_it(generated, path):
    assert VALUES.keys() == {"system", "reasoning", *SAMPLING_DEFAULTS}
    draw = random.Random(path)

    def some():
        return {name: draw.choice(values) for name, values in VALUES.items() if draw.random() < 0.5}

    alone = [({name: value}, {}) for name, values in VALUES.items() for value in values]
    for defaults, given in alone + [(some(), some()) for _ in range(10)]:
        expected = generated(path, {}, body_with(path, defaults | given))
        assert generated(path, defaults, body_with(path, given)) == expected, (defaults, given)


def test_examples(generated, monkeypatch):
    defaults = {"system": "Be brief.", "reasoning": "off", "presence_penalty": 1.5}
    prompt, sampling = generated("/api/generate", defaults, body_with("/api/generate", {"temperature": 0}))
    assert ("Be brief." in prompt, prompt.rstrip().endswith("</think>"), sampling.presence_penalty) == (True, True, 1.5)
    level = {"messages": HELLO, "chat_template_kwargs": {"reasoning_effort": "high"}}
    assert "</think>" not in generated("/v1/chat/completions", defaults, level)[0]
    monkeypatch.setattr(generated.service, "_own_tokenizer", ScriptedService().tokenizer)  # a base model
    assert generated("/api/generate", defaults, {"prompt": "Hi"})[0].endswith("Be brief.\n\nHi")
    assert "Be brief." not in generated("/api/generate", defaults, {"prompt": "Hi", "raw": True})[0]


def test_a_model_is_described_with_the_defaults_in_effect(tmp_path):
    service = ScriptedService()
    service.sampling = {"temperature": 0.6, "top_k": 20}
    service.defaults = RequestDefaults(sampling={"temperature": 0.25})
    with Served(service, tmp_path / "s") as served, served.client() as client:
        assert client.get("/v1/models/default").json()["meshmoe"]["sampling"] == {"temperature": 0.25, "top_k": 20}
        assert client.post("/api/show", json={"model": "default"}).json()["parameters"] == "temperature 0.25\ntop_k 20"
