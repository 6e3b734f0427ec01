"""The API before the real engine with the bundled model."""

from __future__ import annotations

import asyncio
import copy
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Annotated, Any, Literal

import httpx2
import msgspec
import openai
import pytest
import trio

from meshmoe.client.answer import NO_TLS
from meshmoe.engine.generation import FinishEvent, GenerationRequest, SamplingParams, TokenEvent
from tests.api.chatting import CHATML
from tests.api.engine_service import EngineService, engine_service
from tests.api.serving import Served, events, raw_request

PROMPTS = (
    "The mesh is",
    "def main(",
    "#include <stdio.h>\nint ",
    "12 + 30 =",
    "import os\n",
    "A network socket ",
    "static void ",
    "class Node:",
    "for i in range(",
    "The kernel",
)


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    with Served(None, tmp_path_factory.mktemp("engine") / "m.sock", opened=engine_service) as running:
        yield running


@pytest.fixture(scope="module")
def client(served: Served) -> Iterator[openai.OpenAI]:
    transport = httpx2.HTTPTransport(verify=NO_TLS, uds=str(served.path))
    http_client = httpx2.Client(transport=transport, timeout=60)
    with openai.OpenAI(base_url="http://localhost/v1", api_key="x", max_retries=0, http_client=http_client) as made:
        yield made


def direct(served: Served, prompt: str, sampling: SamplingParams) -> tuple[str, list[int], str]:
    """What the engine itself answers."""

    async def generate() -> tuple[str, list[int], str]:
        service: EngineService = served.service
        request = GenerationRequest(prompt_ids=tuple(service.tokenizer.encode(prompt)), sampling=sampling)
        text, ids, reason = "", [], ""
        async with service.generate(request) as stream:
            async for event in stream:
                text += event.text
                if isinstance(event, TokenEvent):
                    ids.append(event.token_id)
                else:
                    assert isinstance(event, FinishEvent)
                    reason = event.reason
        return text, ids, reason

    return trio.from_thread.run(generate, trio_token=served._token)


@pytest.mark.parametrize(
    "sampling", [SamplingParams(max_tokens=12), SamplingParams(max_tokens=12, temperature=0.8, seed=7)]
)
def test_the_engines_own_text(served: Served, client: openai.OpenAI, sampling: SamplingParams) -> None:
    text, ids, reason = direct(served, PROMPTS[0], sampling)
    asked: dict[str, Any] = {
        "model": "edge-12m",
        "prompt": PROMPTS[0],
        "max_tokens": sampling.max_tokens,
        "temperature": sampling.temperature,
        "seed": sampling.seed,
        "extra_body": {"meshmoe": {"token_ids": True}},
    }
    whole = client.completions.create(**asked)
    assert (whole.choices[0].text, whole.choices[0].finish_reason) == (text, reason)
    assert whole.choices[0].model_extra == {"meshmoe": {"token_ids": ids}}
    chunks = list(client.completions.create(**asked, stream=True))
    assert "".join(chunk.choices[0].text for chunk in chunks) == text
    assert [i for c in chunks for i in (c.choices[0].model_extra or {})["meshmoe"]["token_ids"]] == ids
    report = (chunks[-1].model_extra or {})["meshmoe"]
    assert (report["hit_ratio"], report["rounds_per_token"], report["sent_bytes"]) == (1.0, 0.0, 0)
    assert report["completion_tokens"] == len(ids)
    assert report["tokens_per_s"] > 0


def test_a_stop_string_ends_the_text(client: openai.OpenAI) -> None:
    long = client.completions.create(model="edge-12m", prompt=PROMPTS[0], max_tokens=30, temperature=0).choices[0].text
    stop = long[10:14]
    cut = client.completions.create(model="edge-12m", prompt=PROMPTS[0], max_tokens=30, temperature=0, stop=stop)
    assert cut.choices[0].text == long[: long.index(stop)]
    assert cut.choices[0].finish_reason == "stop"


def test_logprobs_are_the_models(client: openai.OpenAI) -> None:
    answer = client.chat.completions.create(
        model="edge-12m",
        messages=[{"role": "user", "content": "hello"}],
        max_tokens=4,
        temperature=0,
        logprobs=True,
        top_logprobs=3,
    )
    assert answer.choices[0].logprobs is not None
    for entry in answer.choices[0].logprobs.content or ():
        assert entry.top_logprobs[0].token == entry.token
        assert entry.top_logprobs[0].logprob == pytest.approx(entry.logprob)
        assert entry.logprob > entry.top_logprobs[1].logprob > entry.top_logprobs[2].logprob


def test_ten_chats_at_once(served: Served) -> None:
    async def one(client: openai.AsyncOpenAI, prompt: str) -> str:
        text = ""
        stream = await client.completions.create(
            model="edge-12m", prompt=prompt, max_tokens=6, temperature=0, stream=True
        )
        async for chunk in stream:
            text += chunk.choices[0].text
        return text

    async def all_of_them() -> list[str]:
        transport = httpx2.AsyncHTTPTransport(verify=NO_TLS, uds=str(served.path))
        http_client = httpx2.AsyncClient(transport=transport, timeout=60)
        async with openai.AsyncOpenAI(base_url="http://localhost/v1", api_key="x", http_client=http_client) as client:
            return await asyncio.gather(*(one(client, prompt) for prompt in PROMPTS))

    alone = [direct(served, prompt, SamplingParams(max_tokens=6))[0] for prompt in PROMPTS]
    assert asyncio.run(all_of_them()) == alone


def active(served: Served) -> int:
    return served.call(lambda: served.service.engine.stats().active)


def tokens_written(served: Served) -> int:
    return served.call(lambda: served.service.engine.stats().tokens_written)


@pytest.mark.parametrize("stream", [False, True])
def test_going_away_frees_the_engine(served: Served, stream: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    generate = EngineService.generate

    @asynccontextmanager
    async def unread(service: EngineService, request: GenerationRequest) -> AsyncIterator[Any]:
        """Leave the events unread, so that the request cannot end before its client has gone."""
        async with generate(service, request) as generated:
            await anext(aiter(generated))
            await trio.sleep_forever()
            yield generated

    monkeypatch.setattr(EngineService, "generate", unread)
    body = {"prompt": "The mesh", "max_tokens": 2000, "ignore_eos": True, "n": 3, "stream": stream}
    before = tokens_written(served)
    with raw_request(served, body):
        served.wait_until(lambda: active(served) == 3)
    served.wait_until(lambda: active(served) == 0)
    assert tokens_written(served) - before < 3 * body["max_tokens"]


def test_errors_of_the_engine(served: Served) -> None:
    with served.client() as client:
        long = client.post("/v1/completions", json={"prompt": [5] * 2048})
        assert long.json()["error"]["code"] == "context_length_exceeded"
        to_the_end = client.post("/v1/completions", json={"prompt": [5] * 2040, "max_tokens": 50, "ignore_eos": True})
        assert to_the_end.json()["usage"]["total_tokens"] == 2048
        zero = client.post("/v1/completions", json={"prompt": "x", "top_p": 0, "temperature": 1, "max_tokens": 2})
        assert zero.status_code == 200, zero.text


def test_events_name_their_choice(served: Served) -> None:
    body = {"prompt": list(PROMPTS[:4]), "max_tokens": 8, "temperature": 0, "stream": True}
    texts = [""] * 4
    with served.client() as client, client.stream("POST", "/v1/completions", json=body) as response:
        for data in events(response)[:-1]:
            (choice,) = json.loads(data)["choices"]
            texts[choice["index"]] += choice["text"]
    assert texts == [direct(served, prompt, SamplingParams(max_tokens=8))[0] for prompt in PROMPTS[:4]]


class Person(msgspec.Struct, forbid_unknown_fields=True):
    """What PERSON allows."""

    name: Annotated[str, msgspec.Meta(max_length=12)]
    age: Annotated[int, msgspec.Meta(ge=0, le=150)]
    tags: Annotated[list[Literal["a", "b"]], msgspec.Meta(max_length=3)] = []


PERSON = {
    "type": "object",
    "properties": {
        "name": {"type": "string", "maxLength": 12},
        "age": {"type": "integer", "minimum": 0, "maximum": 150},
        "tags": {"type": "array", "items": {"enum": ["a", "b"]}, "maxItems": 3},
    },
    "required": ["name", "age"],
    "additionalProperties": False,
}


@pytest.mark.parametrize("ignore_eos", [False, True])
def test_a_schema_is_kept_at_any_temperature(client: openai.OpenAI, ignore_eos: bool) -> None:
    """The model was never taught JSON; that every text is valid is the grammar's doing."""
    answer = client.chat.completions.create(
        model="edge-12m",
        messages=[{"role": "user", "content": "Who are you?"}],
        response_format={"type": "json_schema", "json_schema": {"name": "person", "schema": PERSON, "strict": True}},
        max_tokens=200,
        temperature=2,
        seed=3,
        n=6,
        extra_body={"ignore_eos": ignore_eos},
    )
    texts = [choice.message.content or "" for choice in answer.choices]
    assert {choice.finish_reason for choice in answer.choices} == {"stop"}
    assert len({msgspec.json.decode(text, type=Person).name for text in texts}) > 1


def test_the_schema_touches_no_logprob(client: openai.OpenAI) -> None:
    """Reported are the model's own: the forced brace was no token that it thought likely."""
    answer = client.completions.create(
        model="edge-12m",
        prompt="The mesh",
        max_tokens=1,
        temperature=0,
        logprobs=2,
        extra_body={"response_format": {"type": "json_object"}},
    )
    logprobs = answer.choices[0].logprobs
    assert logprobs is not None
    assert logprobs.tokens == ["{"]
    assert (logprobs.token_logprobs or [0])[0] < -5
    free = client.completions.create(model="edge-12m", prompt="The mesh", max_tokens=1, temperature=0, logprobs=2)
    assert free.choices[0].logprobs is not None
    assert (free.choices[0].logprobs.top_logprobs or [{}])[0].items() <= (logprobs.top_logprobs or [{}])[0].items()


@pytest.mark.parametrize(
    ("schema", "words"),
    [
        ({"type": "objet"}, "type at # names no JSON type"),
        ({"type": "string", "pattern": "("}, "pattern at # is not a regular expression"),
        ({"type": "array", "uniqueItems": True}, "uniqueItems"),
        ({"$ref": "http://192.0.2.1/schema"}, "$ref at # names nothing inside this schema"),
        ({"enum": ["x" * 270_000]}, "larger than 256 KiB"),
    ],
)
@pytest.mark.parametrize("stream", [False, True])
def test_a_schema_that_cannot_be_held_to_is_refused(
    served: Served, schema: dict[str, Any], words: str, stream: bool
) -> None:
    form = {"type": "json_schema", "json_schema": {"name": "x", "schema": schema}}
    body = {"messages": [{"role": "user", "content": "x"}], "response_format": form, "stream": stream}
    with served.client() as client:
        response = client.post("/v1/chat/completions", json=body)
    assert response.status_code == 400
    error = response.json()["error"]
    assert error["param"] == "response_format"
    assert words in error["message"]


def test_a_required_call_is_a_call(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of a model that was never taught to call anything: the grammar alone sees to it."""
    tokenizer = copy.copy(served.service.tokenizer)
    tokenizer.chat_template = CHATML
    monkeypatch.setattr(EngineService, "tokenizer", tokenizer)
    parameters: dict[str, Any] = {
        "type": "object",
        "properties": {"unit": {"enum": ["C", "F"]}, "days": {"type": "integer", "minimum": 1, "maximum": 7}},
        "required": ["unit", "days"],
        "additionalProperties": False,
    }
    asked: dict[str, Any] = {
        "messages": [{"role": "user", "content": "Cold?"}],
        "tools": [{"type": "function", "function": {"name": "get_weather", "parameters": parameters}}],
        "tool_choice": {"type": "function", "function": {"name": "get_weather"}},
        "max_tokens": 200,
        "chat_template_kwargs": {"enable_thinking": False},
    }
    with served.client() as client:
        for seed in (1, 2):
            (choice,) = client.post("/v1/chat/completions", json={**asked, "seed": seed}).json()["choices"]
            (call,) = choice["message"]["tool_calls"]
            assert (choice["finish_reason"], call["function"]["name"]) == ("tool_calls", "get_weather")
            arguments = json.loads(call["function"]["arguments"])
            assert arguments["unit"] in ("C", "F")
            assert 1 <= arguments["days"] <= 7
        parameters["properties"]["days"] = {"type": "array", "contains": {"const": 3}}
        asked["tools"][0]["function"]["strict"] = True
        error = client.post("/v1/chat/completions", json=asked).json()["error"]
    assert (error["param"], error["code"]) == ("tools", "invalid_value")
    assert "get_weather, contains at #/properties/days cannot be enforced" in error["message"]


def test_echo_with_logprobs_scores_the_prompt_streamed_or_not(client: openai.OpenAI) -> None:
    prompt = "Déjà vu: 東京 is"
    asked: dict[str, Any] = {"model": "edge-12m", "prompt": prompt, "echo": True, "logprobs": 2, "temperature": 0}
    whole = client.completions.create(**asked, max_tokens=3)
    shown = whole.choices[0].logprobs
    assert shown is not None and whole.usage is not None
    assert len(shown.tokens) == len(shown.top_logprobs) == whole.usage.total_tokens
    assert shown.token_logprobs[0] is None and shown.top_logprobs[0] is None
    rows = list(zip(shown.tokens, shown.token_logprobs, shown.top_logprobs, shown.text_offset, strict=True))
    for token, logprob, top, offset in rows[1:]:
        assert top[token] == logprob < 0
        assert token.startswith("bytes:") or whole.choices[0].text.startswith(token, offset)
    chunks = [chunk.choices[0] for chunk in client.completions.create(**asked, max_tokens=3, stream=True)]
    assert "".join(chunk.text for chunk in chunks) == whole.choices[0].text
    for name in ("tokens", "token_logprobs", "top_logprobs", "text_offset"):
        parts = [getattr(chunk.logprobs, name) for chunk in chunks if chunk.logprobs]
        assert [one for part in parts for one in part] == getattr(shown, name)
    alone = client.completions.create(**asked, max_tokens=0)
    assert (alone.choices[0].text, alone.usage.completion_tokens) == (prompt, 0)
    assert alone.choices[0].logprobs.token_logprobs == shown.token_logprobs[:-3]


def test_the_entry_that_lm_eval_drops_is_there_if_the_model_stops_at_once(client: openai.OpenAI) -> None:
    asked: dict[str, Any] = {"model": "edge-12m", "prompt": [[300, 301, 302], [400]], "echo": True, "logprobs": 1}
    ending = {"logit_bias": {"5": 100}, "extra_body": {"stop_token_ids": [5]}}
    answer = client.completions.create(**asked, max_tokens=1, **ending)
    assert [len(choice.logprobs.token_logprobs) for choice in answer.choices] == [4, 2]
    assert answer.usage.completion_tokens == 0


def test_tokenize_takes_any_length_and_spells_special_tokens_if_asked(served: Served) -> None:
    tokenizer = served.service.tokenizer
    text = f"a{tokenizer.eos_token}" + " word" * served.service.context_tokens
    with served.client() as client:
        parsed = client.post("/tokenize", json={"content": text}).json()["tokens"]
        spelled = client.post("/tokenize", json={"content": text, "parse_special": False}).json()["tokens"]
        refusals = [{"content": "a" * (3 << 20)}, {"content": "a", "with_pieces": True}, {"prompt": "a"}]
        assert [client.post("/tokenize", json=body).status_code for body in refusals] == [400] * 3
    assert parsed == tokenizer.encode(text, add_special_tokens=False) and tokenizer.eos_token_id in parsed
    assert tokenizer.decode(spelled) == text and tokenizer.eos_token_id not in spelled
