"""The tokenizer metadata of the recommended models.

Gemma's, Qwen's and gpt-oss's vocabularies are the published ones. The others are gpt-oss's, padded to the
published size, with the model's own pre-tokenizer and its chat tokens at their own ids.
The templates are the model makers', from llama.cpp's tree. Quantizers sometimes edit them.
"""

import json

from gguf import TokenType

from meshmoe.model.gguf.files import read_metadata
from tests.replicas.tools import downloaded

_QWEN_ADDED = (
    "<|endoftext|> <|im_start|> <|im_end|> <|object_ref_start|> <|object_ref_end|> <|box_start|> <|box_end|> "
    "<|quad_start|> <|quad_end|> <|vision_start|> <|vision_end|> <|vision_pad|> <|image_pad|> <|video_pad|> "
    "<tool_call> </tool_call> <|fim_prefix|> <|fim_middle|> <|fim_suffix|> <|fim_pad|> <|repo_name|> <|file_sep|> "
    "<tool_response> </tool_response> <think> </think> <|audio_start|> <|audio_end|> <tts_pad> <tts_text_bos> "
    "<tts_text_eod> <tts_text_bos_single> <|audio_pad|>"
)
_MINIMAX_CONTROL = {
    200_000: "]!p~[", 200_001: "<fim_prefix>", 200_002: "<fim_middle>", 200_003: "<fim_suffix>", 200_004: "<fim_pad>",
    200_005: "<reponame>", 200_019: "]~b]", 200_020: "[e~[", 200_021: "]!d~[", 200_034: "]~!b[",
}  # fmt: skip
_MINIMAX_USER_DEFINED = ("<think>", "</think>", "<minimax:tool_call>", "</minimax:tool_call>")
_INKLING_CONTROL = {
    199_999: "endoftext", 200_000: "message_user", 200_001: "message_model", 200_002: "message_system",
    200_003: "message_tool", 200_004: "content_text", 200_005: "content_image", 200_006: "content_model_end_sampling",
    200_008: "content_thinking", 200_010: "end_message", 200_024: "content_xml", 200_049: "content_invoke_tool_json",
}  # fmt: skip


def gemma():
    published = read_metadata(downloaded("llama-models/ggml-vocab-gemma-4.gguf"))
    entries = {key: value for key, value in published.items() if key.startswith("tokenizer.")}
    return entries | _entries("google-gemma-4-31B-it", eos_token_id=106)


def qwen(size=248_320):
    """A smaller `size` keeps the commonest words, and moves the added tokens down."""
    first_added = size - 276
    added = {
        number: (token, TokenType.CONTROL if "|" in token or "tts_" in token else TokenType.USER_DEFINED)
        for number, token in enumerate(_QWEN_ADDED.split(), first_added)
    }
    published = json.loads(downloaded("qwen3.5/vocabulary.json").read_bytes())
    merges = list(filter(None, published["merges"][:first_added]))
    words = _byte_level(published["tokens"][:first_added], merges, added, size)
    return _entries(
        "Qwen3.5-4B", **words, pre="qwen35", eos_token_id=first_added + 2, padding_token_id=first_added + 11
    )


def qwen4(size=248_320):
    """Qwen3.5's vocabulary, in which the marks of reasoning and tool calls have become control tokens."""
    entries = qwen(size)
    kinds = entries["tokenizer.ggml.token_type"]
    changed = {
        "pre": "qwen4",
        "token_type": [int(TokenType.CONTROL) if kind == TokenType.USER_DEFINED else kind for kind in kinds],
        "padding_token_id": size - 276,
        "add_bos_token": False,
    }
    return entries | _prefixed(changed)


def gpt_oss():
    tokens, merges, added = _o200k()
    roles = {"bos_token_id": 199_998, "eos_token_id": 200_002, "padding_token_id": 199_999}
    return _entries("openai-gpt-oss-120b", **_byte_level(tokens, merges, added, 201_088), **roles, pre="gpt-4o")


def minimax():
    tokens, merges, _ = _o200k()
    added = {number: (token, TokenType.CONTROL) for number, token in _MINIMAX_CONTROL.items()}
    added |= {number: (token, TokenType.USER_DEFINED) for number, token in enumerate(_MINIMAX_USER_DEFINED, 200_050)}
    roles = {"bos_token_id": 200_034, "eos_token_id": 200_020, "unknown_token_id": 200_021, "padding_token_id": 200_004}
    words = _byte_level(tokens, merges, added, 200_064)
    return _entries("MiniMax-M2", **words, **roles, pre="minimax-m2", add_bos_token=True)


def inkling():
    tokens, merges, _ = _o200k()
    added = {number: (f"<|{name}|>", TokenType.CONTROL) for number, name in _INKLING_CONTROL.items()}
    roles = {"eos_token_id": 200_006, "padding_token_id": 199_999, "add_bos_token": False}
    words = _byte_level(tokens, merges, added, 200_058)  # the embeddings have more rows
    return _entries("thinkingmachines-Inkling-2-Small", **words, **roles, pre="inkling2")


def _o200k():
    published = json.loads(downloaded("gpt-oss/tokenizer.json").read_bytes())
    ids = published["model"]["vocab"]
    merges = [" ".join(pair) for pair in published["model"]["merges"]]
    added = {token["id"]: (token["content"], TokenType.CONTROL) for token in published["added_tokens"]}
    return sorted(ids, key=ids.get), merges, added


def _byte_level(words, merges, added, size):
    """Fill a vocabulary up: with made-up words before the added tokens, and as llama.cpp's converter does after."""
    typed = [(word, TokenType.NORMAL) for word in words]
    typed += [(f"\u0120word{number}", TokenType.NORMAL) for number in range(len(typed), min(added))]
    typed += [added.get(number, (f"[PAD{number}]", TokenType.UNUSED)) for number in range(len(typed), size)]
    tokens = [token for token, _ in typed]
    return {"model": "gpt2", "tokens": tokens, "token_type": [int(kind) for _, kind in typed], "merges": merges}


def _entries(template, **entries):
    text = downloaded(f"llama-models/templates/{template}.jinja").read_text(encoding="utf-8")
    return _prefixed(entries) | {"tokenizer.chat_template": text}


def _prefixed(entries):
    return {f"tokenizer.ggml.{key}": value for key, value in entries.items()}
