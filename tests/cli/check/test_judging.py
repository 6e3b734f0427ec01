"""How ``meshmoe check`` measures perplexity, judges replies, and keeps its report anonymous."""

import math
from pathlib import Path

import pytest
import torch
import trio
from transformers import AutoModelForCausalLM

from meshmoe.cli.check import answers, hardware, perplexity
from meshmoe.cli.check.report import Report
from meshmoe.cli.check.subject import Subject
from meshmoe.cli.doctor import Finding
from meshmoe.core.errors import ConfigError
from tests.api.engine_service import engine_service
from tests.api.serving import Served
from tests.engine.support import EDGE_12M, edge


@pytest.mark.slow
def test_perplexity_is_that_of_transformers_on_the_second_half_of_each_chunk(tmp_path, monkeypatch):
    monkeypatch.setattr(perplexity, "CHUNK_TOKENS", 64)
    text = perplexity.bundled_text()
    tokenizer = edge()[1].tokenizer
    chunks = torch.tensor(tokenizer.encode(text)[:128]).view(2, 64)
    if tokenizer.encode("") == [tokenizer.bos_token_id]:
        chunks[:, 0] = tokenizer.bos_token_id
    with torch.no_grad():
        logits = AutoModelForCausalLM.from_pretrained(EDGE_12M, dtype=torch.float32)(chunks).logits
    loss = torch.nn.functional.cross_entropy(logits[:, 32:-1].flatten(0, 1), chunks[:, 33:].flatten()).item()
    characters = sum(len(tokenizer.decode(chunk[33:])) for chunk in chunks)
    with Served(None, tmp_path / "m.sock", opened=engine_service) as served:
        subject = Subject(served.path, "default")
        found = trio.run(perplexity.measure, subject, text, 2, lambda *_: None)
        with pytest.raises(ConfigError, match="give a text of at least 64"):
            trio.run(perplexity.measure, subject, "Too short.", 2, lambda *_: None)
    assert found.value == pytest.approx(math.exp(loss), rel=1e-3)
    assert found.bits_per_character == pytest.approx(62 * loss / math.log(2) / characters, rel=1e-3)


@pytest.mark.parametrize(
    ("family", "bits", "is_bundled", "state"),
    [
        ("llama", 0.8, True, "ok"),
        ("llama", 1.7, True, "fail"),
        ("gpt_oss", 1.7, True, "note"),
        ("llama", 1.7, False, "note"),
    ],
)
def test_perplexity_is_judged_only_where_a_limit_is_known(family, bits, is_bundled, state):
    subject = Subject(Path(), "default", family)
    assert perplexity.judged(subject, perplexity.Perplexity(20.0, bits, 2), is_bundled=is_bundled).state == state


class Replying(Subject):
    """Gives the same reply to every chat."""

    def __init__(self, reason, template="<|im_end|>", **message):
        super().__init__(Path(), "default", template=template, abilities=["tools", "vision"])
        self._choice = {"message": {"content": None, **message}, "finish_reason": reason}

    async def chat(self, content, max_tokens, **fields):
        return {"choices": [self._choice]}

    async def is_token(self, text):
        return text == "<|im_end|>"


ALL_ANSWERS = "Paris, Tokyo, Rome, Shakespeare, Mars, the Pacific."


def call(name, arguments):
    return [{"function": {"name": name, "arguments": arguments}}]


@pytest.mark.parametrize(
    ("step", "subject", "state"),
    [
        (answers.chat, Replying("stop", content=ALL_ANSWERS), "ok"),
        (answers.chat, Replying("stop", "<|user|>{{ eos_token }}", content=ALL_ANSWERS), "ok"),
        (answers.chat, Replying("stop", "<start_of_turn><|eot_id|>", content=ALL_ANSWERS), "fail"),
        (answers.chat, Replying("length", content=ALL_ANSWERS), "fail"),
        (answers.chat, Replying("stop", content=f"{ALL_ANSWERS}<|eot_id|>"), "fail"),
        (answers.chat, Replying("stop", content="Paris, Tokyo and Romeo."), "fail"),
        (answers.chat, Replying("length", reasoning_content="Let me think"), "note"),
        (answers.tool_call, Replying("tool_calls", tool_calls=call("get_weather", '{"city": "Oslo"}')), "ok"),
        (answers.tool_call, Replying("tool_calls", tool_calls=call("get_weather", '{"city": "Rome"}')), "fail"),
        (answers.tool_call, Replying("stop", content='get_weather("Oslo")'), "fail"),
        (answers.json_schema, Replying("stop", content='{"name": "Maria", "age": 34}'), "ok"),
        (answers.json_schema, Replying("stop", content='{"name": "Maria", "age": 43}'), "note"),
        (answers.json_schema, Replying("stop", content='{"name": "Maria", "age": "34"}'), "fail"),
        (answers.image, Replying("stop", content="A red 47."), "ok"),
        (answers.image, Replying("stop", content="A blue 47."), "fail"),
    ],
)
def test_replies_are_judged(step, subject, state):
    assert trio.run(step, subject).state == state


def test_one_differing_log_probability_fails_and_the_reference_gets_the_same_rounding():
    right = hardware.Sample("meshmoe-1-arithmetic2-4bit-q8_0", [("a", None), ("b", -1.0)])
    assert right.rounding_flags == ["--weights", "4bit", "--kv-cache-type", "q8_0"]
    assert hardware.compared("a GPU", right, right).state == "ok"
    wrong = hardware.compared("a GPU", right._replace(tokens=[("a", None), ("b", -1.0000001)]), right)
    assert wrong.state == "fail" and wrong.text.startswith("token 1 is")


@pytest.mark.parametrize(
    "private",
    [
        "/home/alice/models/x.gguf",
        "/Users/Alice Smith/models/x.gguf",
        r"C:\Users\Alice Smith\x.gguf",
        r"\\nas\alice\x.gguf",
        "~/alice/x.gguf",
        "192.168.1.20:7337",
        "[fd00::a1:ce]:7337",
        "2001:db8:0:1:2:3:4:5",
        "http://alice.example:11434/v1",
        "mm1-kZKtalice",
        "Alices-MacBook",
    ],
)
def test_a_message_loses_paths_addresses_and_names(private):
    report = Report(is_printed=False)
    report.hide(["alices-macbook"])
    rest = "at 12:30:45 with Q4_K/Q6_K, 20 tokens/s and meshmoe 0.2.1"
    assert report.anonymous(f"cannot reach {private} {rest}") == f"cannot reach ... {rest}"


def test_a_failure_outweighs_a_lack_of_time():
    report = Report(is_printed=False)
    report.is_complete = False
    assert report.verdict == "incomplete"
    report.add(Finding("facts", "fail", ""))
    assert report.verdict == "failed"
