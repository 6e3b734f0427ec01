"""Random conversations and calls through every chat template in llama.cpp's tree. `make test-agents` runs this."""

from itertools import product
from random import Random

import pytest

from meshmoe.chat.formats import own_template
from meshmoe.chat.tools.model_formats import tool_format_of
from meshmoe.lab.models.tiny import byte_tokenizer
from tests.chat.templates.calls import canonical, random_call, round_trip
from tests.chat.templates.conversations import faults_of
from tests.chat.templates.published import can_write, tokenizers
from tests.replicas.tools import downloaded

pytestmark = pytest.mark.agents

EXCEPTIONS = {
    "changes when a turn ends": (
        # These remove the reasoning of a finished turn, and have no variable that keeps it.
        "GLM-4.6",
        "MiniMax-M2",
        "Qwen-Qwen3-0.6B",
        "Qwen3.5",
        "StepFun3.5",
        "gemma-4",
        "gpt-oss",
        "MiniCPM5",
        # These list the tools before the user's latest message.
        "Mistral-Small-3.2",
        "Mistral-Nemo",
    ),
    # It has a place for the system message only if the user's message is the last.
    "changes within a turn": ("Mistral-Nemo",),
    # Results are part of the model's turn, so no generation prompt follows them.
    "continues after a result": ("DeepSeek-R1", "DeepSeek-V3", "gemma-4"),
}


def test_conversations_are_served_whole_and_extend_their_prompts():
    found = [
        (name, seed, fault)
        for name, tokenizer in tokenizers()
        for seed in range(8)
        for fault in faults_of(tokenizer, seed)
        if not any(part in name for part in EXCEPTIONS.get(fault, ()))
    ]
    assert found == []


def test_calls_survive_rendering_and_parsing():
    found = []
    for name, tokenizer in tokenizers():
        form = tool_format_of(tokenizer)
        if form is None or not form.calls_tools:
            continue
        for seed in range(30):
            arguments, schema = random_call(Random(seed))
            text, parsed = round_trip(tokenizer, arguments, schema)
            if parsed != [canonical(arguments)] and can_write(name, arguments):
                found.append((name, seed, text, parsed))
    assert found == []


OWN_FORMATS = {
    "google-gemma-4-31B-it": ("gemma4", "gemma4_text", []),
    "google-gemma-2-2b-it": ("gemma", "gemma2", []),
    "Qwen-Qwen3-0.6B": ("chatml", "qwen3", ["<think>", "</think>", "<tool_call>"]),
    "Qwen3.5-4B": ("chatml", "qwen3_5_text", ["<think>", "</think>", "<tool_call>"]),
    "mistralai-Ministral-3-14B-Reasoning-2512": ("mistral", "ministral3", []),
    "microsoft-Phi-3.5-mini-instruct": ("phi3", "phi3", []),
}


@pytest.mark.parametrize("name", OWN_FORMATS)
def test_our_templates_write_what_the_published_ones_do(name):
    form, model_type, tokens = OWN_FORMATS[name]
    published = byte_tokenizer()
    published.chat_template = downloaded(f"llama-models/templates/{name}.jinja").read_text(encoding="utf-8")
    ours = byte_tokenizer()
    ours.add_tokens(tokens)
    ours.chat_template = own_template(form, ours, {"model_type": model_type})
    roles = ["system", "user", "assistant", "user"][form == "gemma" :]
    chat = [{"role": role, "content": f"Text {at}."} for at, role in enumerate(roles)]
    options = {"tokenize": False, "add_generation_prompt": True}
    if form == "gemma4":
        nested = {"type": "object", "properties": {"x": {"type": "integer"}}, "required": ["x"]}
        kinds = {"a": {"type": "string", "description": "A.", "enum": ["b"]}, "c": {"type": "array", "items": nested}}
        parameters = {"type": "object", "properties": kinds, "required": ["a"]}
        options["tools"] = [{"function": {"name": "f", "description": "F.", "parameters": parameters}}]
        call = {"id": "1", "function": {"name": "f", "arguments": {"a": "b", "c": [{"x": 1}]}}}
        chat.append({"role": "assistant", "content": "", "reasoning_content": "Hm.", "tool_calls": [call]})
        chat.append({"role": "tool", "name": "f", "tool_call_id": "1", "content": "Done."})
    for length, is_on in product(range(len(roles), len(chat) + 1, 2), (False, True)):
        texts = [one.apply_chat_template(chat[:length], enable_thinking=is_on, **options) for one in (ours, published)]
        assert texts[0] == texts[1]
    if tokens or form == "gemma4":
        assert tool_format_of(ours) is tool_format_of(published)
        assert {fault for seed in range(8) for fault in faults_of(ours, seed)} <= EXCEPTIONS.keys()
