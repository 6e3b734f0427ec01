"""Chat templates for GGUF files that have none. Many of Ollama's keep theirs outside the file.

A vocabulary's control tokens identify the format, so every node of a mesh chooses the same template. It is added when
the tokenizer is loaded and is not part of the model's digest.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from importlib import resources
from typing import Any

_MARKERS = {
    "gemma4": ("<|turn>", "<turn|>"),
    # Fine-tunes add these to the vocabularies below.
    "chatml": ("<|im_start|>", "<|im_end|>"),
    "gemma": ("<start_of_turn>", "<end_of_turn>"),
    "llama3": ("<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>"),
    "mistral": ("[INST]", "[SYSTEM_PROMPT]"),
    "phi3": ("<|user|>", "<|assistant|>", "<|end|>"),
}
"""The tokens that identify each format. The first format that fits counts."""

_CHAT_TOKEN = re.compile(
    r"[<\[]\W*(?:user|assistant|inst|im_start|start|start_header_id|header_start|start_of_turn|start_of_role|turn"
    r"|user_token)\W*[>\]]",
    re.IGNORECASE,
)

_JSON_CALLS = "{#- <tool_call> #}"
_XML_CALLS = "{#- <tool_call><function=NAME>\n<parameter=KEY>\nVALUE\n</parameter>\n</function></tool_call> #}"
"""The API recognizes the syntax of a model's calls by these words in its template."""

_REASONING = "{{ ('<think>\\n\\n</think>\\n\\n' if enable_thinking is false else %r) if add_generation_prompt }}"

SIGNATURE = "{#- meshmoe's template -#}"
"""Begins every template that meshmoe has written or translated."""


def chat_token(tokenizer: Any) -> str | None:
    """Return a token that only a model that was trained to chat has a use for, or None."""
    return next(filter(_CHAT_TOKEN.fullmatch, tokenizer.added_tokens_encoder), None)


def format_of(tokenizer: Any) -> str | None:
    """Return the name of the chat format whose control tokens a tokenizer has, or None."""
    backend = tokenizer.backend_tokenizer
    if backend.token_to_id("<|im_sep|>") is not None:  # Phi-4's variant of ChatML
        return None
    fitting = (name for name, tokens in _MARKERS.items() if None not in map(backend.token_to_id, tokens))
    return next(fitting, None)


def is_format_of(name: str, template: str) -> bool:
    """Return whether a template in any language writes the turns of a format."""
    return any(marker in template for marker in _MARKERS[name])


def own_template(name: str, tokenizer: Any, config: Mapping[str, Any]) -> str:
    """Return our template for a format, adapted to a model's tokenizer and config.json."""
    template = resources.files(__name__).joinpath(f"{name}.jinja").read_text(encoding="utf-8").rstrip("\n")
    is_recent = str(config.get("model_type")).startswith(("qwen3_5", "qwen4", "nemotron_h"))
    is_small = bool(config.get("hidden_size_per_layer_input"))
    flags = {"adds_bos": adds_bos(tokenizer), "is_small": is_small, "trims": is_recent}
    settings = SIGNATURE + "".join(
        f"{{%- set {flag} = {value} -%}}" for flag, value in flags.items() if flag in template
    )
    if name != "chatml":
        return settings + template
    tokens = tokenizer.added_tokens_encoder
    if "<think>" in tokens:
        template += _REASONING % ("<think>\n" if is_recent else "")
    if "<tool_call>" in tokens:
        template += _XML_CALLS if is_recent else _JSON_CALLS
    return settings + template


def is_own_template(template: str) -> bool:
    """Return whether a template is meshmoe's, and not from a model's files."""
    return template.startswith(SIGNATURE)


def adds_bos(tokenizer: Any) -> bool:
    """Return whether a tokenizer begins every plain prompt with its BOS token."""
    return bool(tokenizer.encode("a")[0] == tokenizer.bos_token_id)
