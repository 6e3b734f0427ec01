"""Build a GGUF model's tokenizer from its metadata, following llama.cpp's rules for what the file leaves out.

A file gives its pre-tokenizer only by name, so the patterns are listed here. It also names at most one end token of
each kind, so llama.cpp recognizes the other end-of-generation tokens by their text.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tokenizers import AddedToken, Regex, Tokenizer, decoders, normalizers, pre_tokenizers, processors
from tokenizers.models import BPE
from transformers import PreTrainedTokenizerFast
from transformers.integrations.gguf.gguf_tokenizer_mapping import (
    GGUF_PRE_TOKENIZER_SPLITS,
    GGUF_TOKENIZER_MAPPING,
    convert_gguf_tokenizer,
    gemma_tokenizer,
    select_tokenizer_builder,
)

from meshmoe.core.errors import CheckpointError
from meshmoe.model.gguf import dense
from meshmoe.model.gguf.families import FAMILIES
from meshmoe.model.gguf.merges import Merges, add_merges, checked_merges, derived_merges
from meshmoe.model.gguf.metadata import Metadata
from meshmoe.model.tokenizer import KIMI_SPLIT
from meshmoe.model.tokenizer_file import Uncopied

_GPT2 = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+"
# Cased letters, as defined by the old Unicode version that DeepSeek's pattern was written for.
_CASED = (
    r"[\p{Lu}\p{Ll}\p{Lt}&&[^\u0560-\u0588\u10C7-\u10FF\u1C80-\u1C88\u2D00-\u2D2D\uA790-\uA7FA\uAB30-\uAB68"
    "\U00010570-\U000105bc\U00016e40-\U00016e7f\U0001d400-\U0001df1e]]"
)
_DEEPSEEK_V2 = (
    r"[\r\n]",
    rf"\s?{_CASED}+",
    r"\s?[!-/:-~\uFF01-\uFF0F\uFF1A-\uFF5E\u2018-\u201F\u3000-\u3002]+",
    r"\s+$",
    r"[\u4E00-\u9FA5\u0800-\u4E00\uAC00-\uD7FF]+",
    r"\p{N}",
)
_DEEPSEEK_CODER = (r"[\r\n]", r"\s?\p{L}+", r"\s?\p{P}+", *_DEEPSEEK_V2[-2:])
_DEEPSEEK_V3 = (
    r"\p{N}{1,3}",
    r"[\u4E00-\u9FA5\u3040-\u309F\u30A0-\u30FF]+",
    r"[!-/:-@\[-`{-~][A-Za-z]+|[^\r\n\p{L}\p{P}\p{S}]?[\p{L}\p{M}]+| ?[\p{P}\p{S}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
)
_EXAONE = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?(?:\p{L}\p{M}*(?: \p{L}\p{M}*)*)+|\p{N}"
    r"| ?[^\s\p{L}\p{N}]+[\r\n/]?|\s*[\r\n]|\s+(?!\S)|\s+"
)
_ASIAN_SCRIPTS = (
    r"[\u4E00-\u9FFF\u3400-\u4DBF\u8C48-\uFAFF\u3040-\u30FF\uFF65-\uFF9F\u2F00-\u2FDF\u0E40-\u0EFF\u1780-\u17FF"
    r"\u1000-\u109F\u1100-\u11FF]+"
)
_AFMOE = (r"\p{N}{1,3}(?=(?:\p{N}{3})*(?!\p{N}))", _ASIAN_SCRIPTS, _DEEPSEEK_V3[-1])
_BAILING = r"'(?i:[sdmt]|ll|ve|re)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]|\s+(?!\S)|\s+"
_DIGITS = (r"\p{N}", _GPT2)
_TEKKEN = GGUF_PRE_TOKENIZER_SPLITS["tekken"]
# Numbers are cut into groups of three digits from the right.
_TEKKEN_NUM3 = _TEKKEN.replace(r"|\p{N}|", r"|(?<!\p{N})\p{N}{1,2}(?=(?:\p{N}{3})*(?!\p{N}))|\p{N}{3}|")

_SPLITS: dict[str, Sequence[str]] = {
    **{name: (split,) for name, split in GGUF_PRE_TOKENIZER_SPLITS.items()},
    **dict.fromkeys(("gpt-2", "olmo", "trillion", "granite-docling"), (_GPT2,)),
    **dict.fromkeys(("phi-2", "gigachat", "a.x-4.0", "mellum", "mpt"), (_GPT2,)),
    **dict.fromkeys(("glm4", "glm5", "chatglm-bpe"), (GGUF_PRE_TOKENIZER_SPLITS["llama-bpe"],)),
    **dict.fromkeys(("hunyuan", "solar-open", "stablelm2"), (GGUF_PRE_TOKENIZER_SPLITS["qwen2"],)),
    **dict.fromkeys(("refact", "starcoder", "smollm", "command-r", "exaone", "minerva-7b"), _DIGITS),
    "qwen4": (GGUF_PRE_TOKENIZER_SPLITS["qwen35"],),
    "pixtral": (_TEKKEN,),
    "tekken-num3": (_TEKKEN_NUM3,),
    "deepseek-coder": _DEEPSEEK_CODER,
    "deepseek-llm": _DEEPSEEK_V2,
    **dict.fromkeys(("deepseek-v3", "hunyuan-dense", "joyai-llm"), _DEEPSEEK_V3),
    "exaone-moe": (_EXAONE,),
    "kimi-k2": (KIMI_SPLIT,),
    "afmoe": _AFMOE,
    "bailingmoe2": (_BAILING,),
    "inkling2": (GGUF_PRE_TOKENIZER_SPLITS["gpt-4o"],),
    "laguna": (r"[^\n]+|\n+", GGUF_PRE_TOKENIZER_SPLITS["qwen2"]),
    **dict.fromkeys(("cohere2moe", "tiny_aya"), (r"\d{1,3}(?=(?:\d{3})*\b)", GGUF_PRE_TOKENIZER_SPLITS["gpt-4o"])),
}
"""Pre-tokenizer patterns, keyed by ``tokenizer.ggml.pre``. Each one splits the pieces that the previous one left."""

_LLAMA3 = {"llama3", "llama-v3", "llama-bpe", "falcon3", "falcon-h1", "pixtral", "midm-2.0", "lfm2"}
_ADDS_BOS = _LLAMA3 | {"tekken", "tekken-num3"}
"""Pre-tokenizers that add a BOS token unless the file sets ``add_bos_token``."""

_WHOLE_WORDS = _ADDS_BOS | {"glm4", "glm5", "inkling2", "qwen4"}
"""Pre-tokenizers that use a whole word's token if there is one, even if no merges lead to it."""

_ENDS = frozenset(
    [
        "<|eot_id|>",
        "<|eot|>",
        "<|im_end|>",
        "<|end|>",
        "<|return|>",
        "<|call|>",
        "<|flush|>",
        "<|calls|>",
        "<end_of_turn>",
        "<|endoftext|>",
        "</s>",
        "<|eom_id|>",
        "<EOT>",
        "_<EOT>",
        "[EOT]",
        "[EOS]",
        "<|end_of_text|>",
        "<end_of_utterance>",
        "<eos>",
        "<turn|>",
        "<|tool_response>",
        "<｜end▁of▁sentence｜>",
        "[e~[",
        "<|fim_pad|>",
        "<fim-pad>",
        "<fim_pad>",
        "<|fim_repo|>",
        "<|repo_name|>",
        "<fim-repo>",
        "<reponame>",
        "<REPO>",
        "<PAD>",
        "[PAD]",
        "<|file_sep|>",
    ]
)
_NO_ENDS = (
    ({"<|return|>", "<|call|>"}, "<|end|>"),
    ({"<|calls|>", "<|flush|>"}, "<|end|>"),
    ({"<|tool_response>"}, "</s>"),
)
"""If a vocabulary has all tokens of the set, the token beside it does not end generation."""

_NORMAL = 1
_CONTROL = 3
_USER_DEFINED = 4

_QWEN_UNUSED_TAG = 128247
"""The id of ``</s>`` in Qwen's vocabularies. No text produces it. It remains an end token to keep digests stable."""

_PHI3_NAME = re.compile(r"phi[- ]?3", re.IGNORECASE)
_PHI3_KEEPS_SPACE = ("<unk>", "<s>", "<|endoftext|>")

_MARKER = re.compile(r"[<\[].+[>\]]")

_TEMPLATE_KEYS = ("tokenizer.chat_template", "tokenizer.chat_template.tool_use")

_CHATML = (
    "{% for message in messages %}<|im_start|>{{ message.role }}\n{{ message.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


def end_tokens(data: Metadata) -> list[int]:
    """Return the end-of-generation tokens: those that the file names and those that llama.cpp recognizes by text."""
    tokens = data.entries.get("tokenizer.ggml.tokens", [])
    known = {token: number for number, token in enumerate(tokens) if token in _ENDS}
    if "</s>" in known and _is_html_tag(data, known["</s>"]):
        del known["</s>"]
    # The list is part of the model's digest, so its order and any harmless id outside the vocabulary must stay.
    turn_ends = (data.entries.get(f"tokenizer.ggml.{role}_token_id") for role in ("eot", "eom"))
    ends = [data.token_id("eos"), *turn_ends, *known.values()]
    ends += map(data.token_id, ("fim_pad", "fim_rep", "fim_sep"))
    ordinary = {known.get(token) for others, token in _NO_ENDS if others <= known.keys()}
    return [token for token in dict.fromkeys(ends) if token is not None and token not in ordinary]


def _is_html_tag(data: Metadata, token: int) -> bool:
    """Return whether ``</s>`` is text: the file marks it so, names an EOS token, and does not end turns with it."""
    kinds = data.entries.get("tokenizer.ggml.token_type") or ()
    is_text = token < len(kinds) and kinds[token] in (_NORMAL, _USER_DEFINED) and token != _QWEN_UNUSED_TAG
    ends_turns = "</s>" in data.entries.get("tokenizer.chat_template", "")
    return is_text and not ends_turns and data.token_id("eos") is not None


def tokenizer_of(data: Metadata, path: Path) -> Any:
    """Build a model's transformers tokenizer from the metadata of the file at ``path``.

    Raises:
        CheckpointError: The file names an unknown pre-tokenizer.
    """
    tokenizer, merges = tokenizer_and_merges(data, path)
    add_merges(tokenizer.backend_tokenizer, merges)
    return tokenizer


def tokenizer_and_merges(data: Metadata, path: Path) -> tuple[Any, Merges]:
    """Return `tokenizer_of` a file without its merges, and those. Raises as that does."""
    entries = data.entries
    kind = entries.get("tokenizer.ggml.model")
    if kind == "gpt2":
        name = entries.get("tokenizer.ggml.pre", "default")
        name = (dense.FAMILIES | FAMILIES)[data.architecture].splits if name == "default" else name
        if name not in _SPLITS:
            raise CheckpointError(
                f"{path}: its pre-tokenizer ({name}) is not supported; use the model's safetensors checkpoint"
            )
        backend, merges = _byte_level(data, name)
        adds_bos = entries.get("tokenizer.ggml.add_bos_token", name in _ADDS_BOS)
    else:
        backend, merges = _sentencepiece(data)
        # Gemma 4 cannot do without BOS, and early files wrongly turn it off.
        adds_bos = kind == "gemma4" or entries.get("tokenizer.ggml.add_bos_token", kind == "llama")
    tokens = entries["tokenizer.ggml.tokens"]
    roles = {"bos_token": "bos", "eos_token": "eos", "unk_token": "unknown", "pad_token": "padding"}
    needed = {"eos_token", "bos_token"} if adds_bos or _has_bos_in_template(entries) else {"eos_token"}
    # transformers would leave a word with a role out of responses, and split every longer word that contains it.
    special = {
        name: tokens[number]
        for name, role in roles.items()
        if (number := data.token_id(role)) is not None and (name in needed or not _is_word(data, number))
    }
    bos = special.get("bos_token") if adds_bos else None
    eos = special.get("eos_token") if entries.get("tokenizer.ggml.add_eos_token") else None
    if bos or eos:
        backend.post_processor = processors.TemplateProcessing(
            single=list(filter(None, (bos, "$A", eos))),
            pair=list(filter(None, (bos, "$A", eos, bos, "$B", eos))),
            special_tokens=[(token, backend.token_to_id(token)) for token in dict.fromkeys((bos, eos)) if token],
        )
    wrapper: Any = PreTrainedTokenizerFast
    tokenizer = wrapper(tokenizer_object=Uncopied(backend), clean_up_tokenization_spaces=False, **special)
    tokenizer.chat_template = _chat_template(entries, bos)
    return tokenizer, merges


def _is_word(data: Metadata, token: int) -> bool:
    """Return whether a token is ordinary text. Some converters mark tokens such as ``<pad>`` as ordinary too."""
    kinds = data.entries.get("tokenizer.ggml.token_type") or ()
    is_text = token < len(kinds) and kinds[token] in (_NORMAL, _USER_DEFINED)
    return is_text and not _MARKER.fullmatch(data.entries["tokenizer.ggml.tokens"][token])


def _has_bos_in_template(entries: Mapping[str, Any]) -> bool:
    return any("bos_token" in entries.get(key, "") for key in _TEMPLATE_KEYS)


def _chat_template(entries: Mapping[str, Any], bos: str | None) -> str | None:
    """Return the chat template. `bos` is the token that prompts must begin with, if there is one.

    A file may have a second template for requests with tools. The two become one, since peers exchange only one.
    """
    templates = [_as_jinja(entries[key], bos) for key in _TEMPLATE_KEYS if entries.get(key)]
    if len(templates) < 2:
        return templates[0] if templates else None
    # Jinja drops the newline at the end of a template and the one after a tag.
    default, with_tools = (template.removesuffix("\n") for template in templates)
    return f"{{% if tools %}}\n{with_tools}{{% else %}}\n{default}{{% endif %}}"


def _as_jinja(template: str, bos: str | None) -> str:
    """Turn one template entry, which may be just the name of a template built into llama.cpp, into Jinja."""
    if template == "chatml":
        template = _CHATML
    elif re.fullmatch(r"[\w.-]+", template):
        reason = f"the GGUF file names the llama.cpp template {template} but does not contain it; use another file"
        return f"{{{{ raise_exception('{reason}') }}}}"
    if bos and "bos_token" not in template and bos not in template:
        # llama.cpp adds BOS to chats too, so many files leave it out of their templates.
        return "{{ bos_token }}" + template
    return template


def _sentencepiece(data: Metadata) -> tuple[Tokenizer, Merges]:
    """Build a tokenizer that writes a space as U+2581: SentencePiece, or Gemma 4's BPE."""
    entries = data.entries
    names = {f"tokenizer.{key}": name for key, name in GGUF_TOKENIZER_MAPPING["tokenizer"].items()}
    vocabulary = {name: entries[key] for key, name in names.items() if key in entries}
    backend, _ = convert_gguf_tokenizer(data.architecture, vocabulary | {"merges": []})
    prefix = entries.get("tokenizer.ggml.add_space_prefix", True)
    # transformers gives Phi-3 a normalizer that always adds the prefix.
    if isinstance(backend.pre_tokenizer, pre_tokenizers.Metaspace) or (data.architecture == "phi3" and not prefix):
        _escape_spaces(backend, prefix=prefix)
    tokens = vocabulary["tokens"]
    ends = [tokens[end] for end in end_tokens(data) if end < len(tokens)]
    backend.add_special_tokens([AddedToken(token, normalized=False) for token in ends])
    if _PHI3_NAME.search(str(entries.get("general.name", ""))):
        # Phi-3's special tokens swallow the whitespace after them. No key records that, so llama.cpp goes by the name.
        added = [one for one in backend.get_added_tokens_decoder().values() if one.content not in _PHI3_KEEPS_SPACE]
        backend.add_tokens(
            [AddedToken(one.content, rstrip=True, normalized=False, special=one.special) for one in added]
        )
    return backend, _sentencepiece_merges(data.architecture, vocabulary, backend)


def _sentencepiece_merges(architecture: str, listed: Mapping[str, Any], backend: Tokenizer) -> Merges:
    """Return the merges that transformers' converter would have given to ``backend``."""
    if not isinstance(backend.model, BPE):
        return []
    tokens = listed["tokens"]
    scores = listed.get("scores", ())
    if select_tokenizer_builder(architecture, listed.get("tokenizer_type")) is gemma_tokenizer:
        # Gemma stores runs of spaces unescaped. Its scores do not follow the order of its merges, but its tokens do.
        tokens = ["\u2581" * len(token) if " " in token and token.isspace() else token for token in tokens]
        scores = range(0, -len(tokens), -1)
    if "merges" in listed:
        return checked_merges(set(tokens), [tuple(merge.split(" ")) for merge in listed["merges"]])
    return derived_merges(dict(zip(tokens, scores, strict=True)))


def _escape_spaces(backend: Tokenizer, *, prefix: bool) -> None:
    """Escape spaces as SentencePiece does. With `prefix`, add one at the start and after each special token."""
    begin, end = ([normalizers.Prepend("\u2581")], [decoders.Strip(" ", 1, 0)]) if prefix else ([], [])
    backend.normalizer = normalizers.Sequence([*begin, normalizers.Replace(" ", "\u2581")])
    backend.pre_tokenizer = None
    backend.decoder = decoders.Sequence(
        [decoders.Replace("\u2581", " "), decoders.ByteFallback(), decoders.Fuse(), *end]
    )


def _byte_level(data: Metadata, name: str) -> tuple[Tokenizer, Merges]:
    """Build a byte-level BPE tokenizer. Control and user-defined tokens are matched verbatim before pre-tokenizing."""
    tokens = data.entries["tokenizer.ggml.tokens"][: data.get("vocab_size_unpadded")]
    kinds = data.entries.get("tokenizer.ggml.token_type") or [1] * len(tokens)
    known = {token: number for number, token in enumerate(tokens)}
    # llama.cpp skips merges whose result is not a token.
    listed = data.entries.get("tokenizer.ggml.merges", ())
    pairs = [tuple(merge.split(" ", 1)) for merge in listed if merge.replace(" ", "", 1) in known]
    backend = Tokenizer(BPE(vocab=known, merges=[], ignore_merges=name in _WHOLE_WORDS))
    splits = [pre_tokenizers.Split(Regex(split), behavior="isolated") for split in _SPLITS[name]]
    bytewise = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    backend.pre_tokenizer = pre_tokenizers.Sequence([*splits, bytewise])
    backend.decoder = decoders.ByteLevel()
    ends = set(end_tokens(data))
    control = [token for number, token in enumerate(tokens) if kinds[number] == _CONTROL or number in ends]
    backend.add_special_tokens([AddedToken(token, normalized=False) for token in control])
    defined = [token for token, kind in zip(tokens, kinds, strict=False) if kind == _USER_DEFINED]
    backend.add_tokens([AddedToken(token, normalized=False) for token in defined if token not in control])
    return backend, checked_merges(set(known), pairs)
