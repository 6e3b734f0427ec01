"""``/api/...`` through Ollama's client, with a model whose answers are written down (see `chatting`)."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import ollama
import pytest

from meshmoe.api import streaming as answer
from meshmoe.api.ollama import Message, OllamaChatBody, OllamaDialect, _plain
from meshmoe.api.ollama_models import VERSION
from meshmoe.chat.tools.parser import Part, ToolCall
from meshmoe.core.errors import ExpertUnavailableError
from meshmoe.engine.generation import FinishEvent, GenerationStats
from tests.api.chatting import ChattingService
from tests.api.scripted import TEXT, ScriptedService, tokenizer
from tests.api.serving import Served

WEATHER: Any = {
    "type": "function",
    "function": {
        "name": "get_weather",
        "description": "The weather",
        "parameters": {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]},
    },
}
CALL = '<tool_call>{"name": "get_weather", "arguments": {"city": "Oslo"}}</tool_call>'
ASKED: Any = [{"role": "user", "content": "Cold in Oslo?"}]


@pytest.fixture
def chatty(tmp_path: Path) -> Iterator[Served]:
    service = ChattingService(f"<think>Hm.</think>\n\nI look.\n{CALL}")
    with Served(service, tmp_path / "m.sock", ("127.0.0.1", 0)) as served:
        yield served


@pytest.fixture
def client(chatty: Served) -> ollama.Client:
    return client_of(chatty)


def client_of(served: Served) -> ollama.Client:
    assert served.addresses is not None
    assert served.addresses.http is not None
    return ollama.Client("http://{}:{}".format(*served.addresses.http), trust_env=False)


@pytest.mark.parametrize("stream", [False, True])
def test_a_task_with_a_tool(client: ollama.Client, chatty: Served, stream: bool) -> None:
    def ask(messages: list[Any]) -> tuple[str, str, list[Any], ollama.ChatResponse]:
        answer: Any = client.chat("chatty", messages, tools=[WEATHER], stream=stream, think=True)
        pieces = list(answer) if stream else [answer]
        said = [piece.message for piece in pieces]
        calls = [call for message in said for call in message.tool_calls or ()]
        return "".join(m.content or "" for m in said), "".join(m.thinking or "" for m in said), calls, pieces[-1]

    text, thinking, calls, last = ask(ASKED)
    assert (text, thinking) == ("I look.", "Hm.")
    assert [(call.function.name, call.function.arguments) for call in calls] == [("get_weather", {"city": "Oslo"})]
    assert (last.done, last.done_reason) == (True, "stop")
    assert last.prompt_eval_count == len(chatty.service.requests[0].prompt_ids)

    chatty.service.answers = ["Yes."]
    before = {"role": "assistant", "content": text, "thinking": thinking, "tool_calls": calls}
    result = {"role": "tool", "tool_name": "get_weather", "content": "-3"}
    assert ask([*ASKED, before, result])[0] == "Yes."
    told = f"<think>Hm.</think>\nI look.{CALL}"
    assert f"assistant\n{told}<|im_end|>\n<|im_start|>tool\n-3<|im_end|>" in chatty.service.prompt()


def test_every_call_of_a_stream_has_a_line_of_its_own() -> None:
    """Zed takes the first call of a line, and no text beside one."""
    parts = [Part("Both."), *(Part(call=ToolCall("get_weather", '{"city": "Oslo"}')) for _ in range(2))]
    reader: Any = SimpleNamespace(finish=lambda *_: parts, read_tokens=lambda _: [])
    end = FinishEvent(reason="stop", stats=GenerationStats())
    lines = OllamaDialect(ChattingService(""), OllamaChatBody(), reader).stream([(0, end)])
    said = [json.loads(line)["message"] for line in lines]
    assert [(m["content"], len(m.get("tool_calls", ()))) for m in said] == [("Both.", 0), ("", 1), ("", 1), ("", 0)]


def test_results_go_to_the_calls_that_they_name(chatty: Served) -> None:
    """As Zed asks: calls have ids, which it insists on, and everything else that it knows is there, too."""
    chatty.service.answers = [CALL + CALL.replace("Oslo", "Rome"), "Yes."]
    about = {"model": "chatty", "stream": True, "keep_alive": -1, "tools": [WEATHER], "think": True}
    about["options"] = {"num_ctx": 4096, "num_predict": None, "stop": [], "temperature": 1.0, "top_p": None}
    with chatty.client() as client:
        lines = client.post("/api/chat", json={**about, "messages": ASKED}).text.splitlines()
        calls = [call for line in lines for call in json.loads(line)["message"].get("tool_calls", ())]
        before = {"role": "assistant", "content": "", "tool_calls": calls, "thinking": None}
        results = [
            {"role": "tool", "tool_name": "get_weather", "tool_call_id": call["id"], "content": content}
            for call, content in zip(reversed(calls), ("20 in Rome", "-3 in Oslo"), strict=True)
        ]
        assert client.post("/api/chat", json={**about, "messages": [*ASKED, before, *results]}).status_code == 200
    plain = _plain(msgspec.convert([before, *results], list[Message]))
    assert [message.tool_call_id for message in plain[1:]] == [call.id for call in reversed(plain[0].tool_calls or [])]


def test_the_model(client: ollama.Client) -> None:
    (model,) = client.list().models
    assert model.model == "chatty"
    shown = client.show("chatty:latest")
    assert shown.capabilities == ["completion", "tools", "thinking"]
    assert shown.modelinfo == {
        "general.architecture": "qwen3_moe",
        "general.basename": "chatty:latest",
        "qwen3_moe.context_length": 200_000,
    }
    assert [each.context_length for each in client.ps().models] == [200_000]


def test_how_to_write(client: ollama.Client, chatty: Served) -> None:
    options = {"num_predict": 7, "temperature": 0.5, "repeat_penalty": 1.1, "stop": ["END"], "num_ctx": 8192, "seed": 3}
    schema = {"type": "object", "properties": {"cold": {"type": "boolean"}}}
    client.chat("default", ASKED, options=options, format=schema, think=False, keep_alive="5m")
    sampling = chatty.service.requests[0].sampling
    assert (sampling.max_tokens, sampling.temperature, sampling.repetition_penalty) == (7, 0.5, 1.1)
    assert (sampling.stop, sampling.seed) == (("END",), 3)
    assert "cold" in sampling.json_schema
    assert chatty.service.prompt().endswith("<think>\n\n</think>\n\n")


def test_generate(client: ollama.Client, chatty: Served) -> None:
    chatty.service.answers = ["<think>Hm.</think>Yes."]
    answer = client.generate("chatty", "Cold?", system="Be brief.")
    assert (answer.response, answer.thinking) == ("Yes.", "Hm.")
    assert "<|im_start|>system\nBe brief.<|im_end|>" in chatty.service.prompt()
    assert client.generate("chatty", "Cold?", raw=True).response == "<think>Hm.</think>Yes."
    assert chatty.service.prompt() == "Cold?"
    assert client.generate("chatty").done_reason == "load"
    assert client.chat("chatty").done_reason == "load"
    assert len(chatty.service.requests) == 2


def test_a_base_model_goes_on_with_a_text(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(answer, "HEADERS_S_MAX", 0.01)
    monkeypatch.setattr(answer, "SILENCE_S_MAX", 0.02)
    service = ScriptedService()
    service.stays_at = 0
    with Served(service, tmp_path / "m.sock", ("127.0.0.1", 0)) as served:
        stream = client_of(served).generate("default", "hello", options={"num_predict": 3}, stream=True)
        pieces = [next(stream)]
        service.stays_at = None
        pieces += stream
    assert "".join(piece.response for piece in pieces) == tokenizer().decode(tokenizer().encode(TEXT)[:3])
    assert not pieces[0].response, "said while nothing came, in lines that every client can read"
    assert pieces[-1].eval_count == 3


def test_errors_become_the_clients_exceptions(client: ollama.Client, chatty: Served) -> None:
    with pytest.raises(ollama.ResponseError, match="does not exist here") as unknown:
        client.chat("llama3", ASKED)
    assert unknown.value.status_code == 404
    with pytest.raises(ollama.ResponseError, match="this model reads text"):
        client.chat("chatty", [{**ASKED[0], "images": [b"x"]}])
    chatty.service.fail_after_answer = ExpertUnavailableError("expert 3/17 is gone")
    with pytest.raises(ollama.ResponseError, match="expert 3/17 is gone"):
        list(client.chat("chatty", ASKED, stream=True))


def test_version_and_other_names(chatty: Served) -> None:
    chatty.service.model_aliases = ("llama3", "claude-sonnet-5")
    with chatty.client() as client:
        assert client.get("/api/version").json() == {"version": VERSION}
        assert [model["id"] for model in client.get("/v1/models").json()["data"]] == [
            "chatty",
            "llama3",
            "claude-sonnet-5",
        ]
        assert client.get("/v1/models/llama3").json()["id"] == "llama3"
        assert client.post("/api/show", json={"model": "llama3:latest"}).status_code == 200


def test_generate_goes_on_by_its_context(client: ollama.Client, chatty: Served) -> None:
    """What came is the beginning of the next prompt as it is, and turns end as the chat template has it."""
    chatty.service.answers = ["Yes.", "No."]
    first = client.generate("chatty", "Cold?", system="Be brief.")
    second = client.generate("chatty", "Warm?", context=first.context)
    before = "<|im_start|>user\nCold?<|im_end|>\n<|im_start|>assistant\nYes.<|im_end|>\n"
    assert chatty.service.prompt().endswith(f"{before}<|im_start|>user\nWarm?<|im_end|>\n<|im_start|>assistant\n")
    assert list(chatty.service.requests[1].prompt_ids[: len(first.context)]) == first.context
    assert len(second.context) > len(first.context)
    *_, last = client.generate("chatty", "And?", context=second.context, stream=True)
    assert last.context[: len(second.context)] == second.context
    assert client.generate("chatty", "Cold?", raw=True).context is None
    for more in ({"raw": True, "context": first.context}, {"context": [10_000_000]}, {"template": "{{ .Prompt }}"}):
        with pytest.raises(ollama.ResponseError) as refused:
            client.generate("chatty", "Cold?", **more)
        assert refused.value.status_code == 400


def test_a_base_model_goes_on_by_its_context(tmp_path: Path) -> None:
    with Served(ScriptedService(), tmp_path / "m.sock", ("127.0.0.1", 0)) as served:
        first = client_of(served).generate("default", "hello", options={"num_predict": 3})
        client_of(served).generate("default", " you", context=first.context, options={"num_predict": 3})
    written = tokenizer().encode(TEXT)[:3]
    assert first.context == [*tokenizer().encode("hello"), *written]
    assert list(served.service.requests[1].prompt_ids) == first.context + tokenizer().encode(
        " you", add_special_tokens=False
    )


def test_old_messages_of_a_long_chat_are_left_out(client: ollama.Client, chatty: Served) -> None:
    said = [{"role": ("user", "assistant")[at % 2], "content": f"{at:02}" * 20} for at in range(21)]
    chat = [{"role": "system", "content": "Be brief."}, *said]
    chatty.service.answers = ["Yes."]
    chatty.service.context_tokens = 600
    client.chat("chatty", chat)
    prompt = chatty.service.prompt()
    assert prompt.startswith("<|im_start|>system\nBe brief.<|im_end|>\n<|im_start|>user\n")
    assert said[-1]["content"] in prompt
    assert said[-3]["content"] in prompt
    assert said[0]["content"] not in prompt
    assert len(chatty.service.requests[0].prompt_ids) <= 450
    with chatty.client() as http:
        answer = http.post("/api/chat", json={"messages": chat, "truncate": False})
    assert "maximum context length" in answer.json()["error"]


def test_an_answer_that_the_client_begins(client: ollama.Client, chatty: Served) -> None:
    chatty.service.answers = [" -3 degrees."]
    answer = client.chat("chatty", [*ASKED, {"role": "Assistant", "content": "It has"}])
    assert answer.message.content == " -3 degrees."
    assert chatty.service.prompt().endswith("<|im_start|>assistant\nIt has")


def test_defaults_that_programs_send(client: ollama.Client, chatty: Served) -> None:
    """All of Ollama's own; also tools without a type, and a model that is fetched before it is used."""
    options = {"num_predict": 0, "repeat_last_n": 64, "presence_penalty": 0.5, "num_keep": 4, "typical_p": 1.0}
    client.chat("chatty", ASKED, options=options, tools=[{"function": WEATHER["function"]}])
    sampling = chatty.service.requests[0].sampling
    assert sampling.presence_penalty == 0.5
    assert sampling.max_tokens > 1000
    client.chat("chatty", ASKED, options={**options, "repeat_last_n": 0})
    client.chat("chatty", ASKED, options={"repeat_last_n": -1})
    client.chat("chatty", ASKED)
    assert [each.sampling.penalty_tokens for each in chatty.service.requests] == [64, 0, None, 64]
    assert client.pull("chatty").status == "success"
    assert [each.status for each in client.pull("chatty", stream=True)] == ["success"]
    with pytest.raises(ollama.ResponseError, match="does not exist here"):
        client.pull("gpt-oss:20b")


@pytest.mark.parametrize("keep_alive", [0, "0", "0s", "5m", "0" * 80 + "1", -1, None])
def test_a_model_is_unloaded(client: ollama.Client, keep_alive: Any) -> None:
    reason = "unload" if keep_alive in (0, "0", "0s") else "load"
    assert client.generate("chatty", keep_alive=keep_alive).done_reason == reason
    assert client.chat("chatty", keep_alive=keep_alive).done_reason == reason


@pytest.mark.parametrize("stream", [False, True])
def test_logprobs(client: ollama.Client, chatty: Served, stream: bool) -> None:
    chatty.service.answers = ["Yes."]
    asked: Any = {"model": "chatty", "messages": ASKED, "logprobs": True, "top_logprobs": 2, "stream": stream}
    pieces = list(client.chat(**asked)) if stream else [client.chat(**asked)]
    told = [token for piece in pieces for token in piece.logprobs or ()]
    assert [(token.token, token.logprob) for token in told] == [(letter, -0.5) for letter in "Yes."]
