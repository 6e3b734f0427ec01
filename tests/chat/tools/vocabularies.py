"""Byte tokenizers with the markers of each tool call format."""

from functools import cache
from typing import Any

from llguidance.hf import from_tokenizer
from transformers import AddedToken

from meshmoe.lab.models.tiny import byte_tokenizer
from tests.chat.tools.format_samples import MARKS

SPECIAL = {
    "harmony": ["<|start|>", "<|end|>", "<|message|>", "<|channel|>", "<|constrain|>", "<|call|>", "<|return|>"],
    "gemma": ["<|tool_call>", "<tool_call|>", "<|channel>", "<channel|>", '<|"|>'],
    "mistral": ["[TOOL_CALLS]", "[ARGS]", "[THINK]", "[/THINK]"],
    "mistral, list": ["[TOOL_CALLS]"],
    "kimi": [
        f"<|tool_call{name}|>" for name in ("s_section_begin", "s_section_end", "_begin", "_argument_begin", "_end")
    ],
    "lfm": ["<|tool_call_start|>", "<|tool_call_end|>", "<think>", "</think>"],
    "granite": ["<|tool_call|>"],
    "cohere": ["<|START_ACTION|>", "<|END_ACTION|>", "<|START_THINKING|>", "<|END_THINKING|>"],
    "hunyuan 3": ["<tool_calls:opensource>", "<think:opensource>", "</think:opensource>"],
    "muse": ["<|start|>", "<|message|>", "<|eom|>", "<|eot|>"],
    "olmo": ["<function_calls>", "</function_calls>", "<think>", "</think>"],
    **dict.fromkeys(
        ("inkling", "inkling 2"),
        [f"<|{name}|>" for name in ("message_model", "end_message", "content_thinking", "content_text")]
        + ["<|content_invoke_tool_json|>"],
    ),
    "seed": ["<seed:tool_call>", "</seed:tool_call>", "<seed:think>", "</seed:think>"],
}
ADDED = ["<think>", "</think>", "<tool_call>", "</tool_call>", "<arg_key>", "</arg_key>", "<arg_value>", "</arg_value>"]
ADDED += ["]<]minimax[>[", "<mm:think>", "</mm:think>", "<minimax:tool_call>", "</minimax:tool_call>", "｜DSML｜"]
ADDED += [f"<｜tool▁{name}｜>" for name in ("calls▁begin", "calls▁end", "call▁begin", "call▁end", "sep")]


@cache
def model(name: str) -> tuple[Any, Any]:
    """A tokenizer with a family's marks, and the same for llguidance."""
    tokenizer = byte_tokenizer()
    tokenizer.add_special_tokens({"additional_special_tokens": SPECIAL.get(name, ["<|im_end|>"])})
    if name not in SPECIAL:
        tokenizer.add_tokens([AddedToken(mark, special=False, normalized=False) for mark in ADDED])
    tokenizer.chat_template = MARKS[name]
    return tokenizer, from_tokenizer(tokenizer, len(tokenizer), [tokenizer.eos_token_id])
