"""The tokenizer of a GGUF file, from its metadata, and the tokens that end a text.

llama.cpp knows by a name how text is split before byte pairs are merged, and end tokens by their text: files name one
of them at most.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tokenizers import AddedToken, Regex, Tokenizer, decoders, normalizers, pre_tokenizers, processors
from tokenizers.models import BPE
from transformers import PreTrainedTokenizerFast
from transformers.integrations.gguf.gguf_tokenizer_mapping import (
    GGUF_PRE_TOKENIZER_SPLITS,
    convert_gguf_tokenizer,
    get_gguf_tokenizer,
)

from meshmoe.core.errors import CheckpointError
from meshmoe.model.gguf import dense
from meshmoe.model.gguf.families import FAMILIES, Metadata
from meshmoe.model.tokenizer import KIMI_SPLIT

_GPT2 = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+"
# Letters with a case, as an old version of Unicode has them.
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
_DEEPSEEK_V3 = (
    r"\p{N}{1,3}",
    r"[\u4E00-\u9FA5\u3040-\u309F\u30A0-\u30FF]+",
    r"[!-/:-@\[-`{-~][A-Za-z]+|[^\r\n\p{L}\p{P}\p{S}]?[\p{L}\p{M}]+| ?[\p{P}\p{S}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
)
_EXAONE = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?(?:\p{L}\p{M}*(?: \p{L}\p{M}*)*)+|\p{N}"
    r"| ?[^\s\p{L}\p{N}]+[\r\n/]?|\s*[\r\n]|\s+(?!\S)|\s+"
)
_DIGITS = (r"\p{N}", _GPT2)

_SPLITS: dict[str, Sequence[str]] = {
    **{name: (split,) for name, split in GGUF_PRE_TOKENIZER_SPLITS.items()},
    **dict.fromkeys(("gpt-2", "olmo", "trillion", "granite-docling"), (_GPT2,)),
    **dict.fromkeys(("glm4", "glm5", "chatglm-bpe"), (GGUF_PRE_TOKENIZER_SPLITS["llama-bpe"],)),
    **dict.fromkeys(("hunyuan", "solar-open", "stablelm2"), (GGUF_PRE_TOKENIZER_SPLITS["qwen2"],)),
    **dict.fromkeys(("refact", "starcoder", "smollm", "command-r"), _DIGITS),
    "deepseek-llm": _DEEPSEEK_V2,
    **dict.fromkeys(("deepseek-v3", "hunyuan-dense", "joyai-llm"), _DEEPSEEK_V3),
    "exaone-moe": (_EXAONE,),
    "kimi-k2": (KIMI_SPLIT,),
}
"""By ``tokenizer.ggml.pre``: each pattern splits what those before it have left."""

_LLAMA3 = {"llama3", "llama-v3", "llama-bpe", "falcon3", "falcon-h1", "pixtral", "midm-2.0", "lfm2"}
_BEGIN = _LLAMA3 | {"tekken"}
"""Tokenizers that put a begin token first where the file does not say."""

_WHOLE_WORDS = _BEGIN | {"glm4", "glm5"}
"""Tokenizers that take a whole word as a token if there is one, whether or not merges lead to it."""

_ENDS = frozenset(
    [
        "<|eot_id|>",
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
"""Where a vocabulary has all of the first, the second ends no text."""

_CONTROL, _USER_DEFINED = 3, 4


def end_tokens(data: Metadata) -> list[int]:
    """Tokens that end a text: those that the file names, and those that llama.cpp knows by their text."""
    named = [data.entries.get(f"tokenizer.ggml.{name}_token_id") for name in ("eos", "eot", "eom")]
    tokens = data.entries.get("tokenizer.ggml.tokens", [])
    known = {token: number for number, token in enumerate(tokens) if token in _ENDS}
    for others, token in _NO_ENDS:
        if others <= known.keys():
            known.pop(token, None)
    return list(dict.fromkeys(token for token in (*named, *known.values()) if token is not None))


def tokenizer_of(data: Metadata, path: Path) -> Any:
    """Make a model's tokenizer.

    Args:
        data: The file's metadata.
        path: Of the file.

    Returns:
        A transformers tokenizer.

    Raises:
        CheckpointError: It splits text in a way that is not known.
    """
    entries = data.entries
    begins = entries.get("tokenizer.ggml.add_bos_token")
    if entries.get("tokenizer.ggml.model") == "gpt2":
        name = entries.get("tokenizer.ggml.pre", "default")
        name = (dense.FAMILIES | FAMILIES)[data.architecture].splits if name == "default" else name
        if name not in _SPLITS:
            raise CheckpointError(
                f"{path}: its tokenizer splits text in a way that is not known ({name}); take it as safetensors"
            )
        backend = _byte_level(data, name)
        begins = name in _BEGIN if begins is None else begins
    else:
        architecture, vocabulary, options = get_gguf_tokenizer(str(path))
        backend, _ = convert_gguf_tokenizer(architecture, vocabulary)
        begins = options.get("add_bos_token")
        if isinstance(backend.pre_tokenizer, pre_tokenizers.Metaspace):
            _put_spaces(backend, first=entries.get("tokenizer.ggml.add_space_prefix", True))
        tokens = vocabulary["tokens"]
        backend.add_special_tokens([AddedToken(tokens[end], normalized=False) for end in end_tokens(data)])
    tokens = entries["tokenizer.ggml.tokens"]
    ids = {"bos": "bos", "eos": "eos", "unk": "unknown", "pad": "padding"}
    named = {f"{ours}_token": entries.get(f"tokenizer.ggml.{theirs}_token_id") for ours, theirs in ids.items()}
    special = {name: tokens[number] for name, number in named.items() if number is not None}
    if begins and "bos_token" in special:
        begin = special["bos_token"]
        template = processors.TemplateProcessing(
            single=f"{begin} $A", pair=f"{begin} $A {begin} $B", special_tokens=[(begin, backend.token_to_id(begin))]
        )
        backend.post_processor = template
    wrapper: Any = PreTrainedTokenizerFast
    tokenizer = wrapper(tokenizer_object=backend, clean_up_tokenization_spaces=False, **special)
    chat = entries.get("tokenizer.chat_template")
    if begins and chat and "bos_token" in special and "bos_token" not in chat and special["bos_token"] not in chat:
        # llama.cpp puts it first in chats, too, so many files leave it out of their templates.
        chat = "{{ bos_token }}" + chat
    tokenizer.chat_template = chat
    return tokenizer


def _put_spaces(backend: Tokenizer, *, first: bool) -> None:
    """Write spaces as sentencepiece does, with one more ``first`` in a text and behind each special token."""
    begin, end = ([normalizers.Prepend("\u2581")], [decoders.Strip(" ", 1, 0)]) if first else ([], [])
    backend.normalizer = normalizers.Sequence([*begin, normalizers.Replace(" ", "\u2581")])
    backend.pre_tokenizer = None
    backend.decoder = decoders.Sequence(
        [decoders.Replace("\u2581", " "), decoders.ByteFallback(), decoders.Fuse(), *end]
    )


def _byte_level(data: Metadata, name: str) -> Tokenizer:
    """Byte pairs; tokens that are no text stand in the vocabulary as they are, and are found before text is split."""
    tokens = data.entries["tokenizer.ggml.tokens"]
    kinds = data.entries.get("tokenizer.ggml.token_type") or [1] * len(tokens)
    known = {token: number for number, token in enumerate(tokens)}
    # llama.cpp passes over those whose outcome is no token.
    merges = [tuple(merge.split(" ", 1)) for merge in data.entries.get("tokenizer.ggml.merges", ())]
    merges = [merge for merge in merges if "".join(merge) in known]
    backend = Tokenizer(BPE(vocab=known, merges=merges, ignore_merges=name in _WHOLE_WORDS))
    splits = [pre_tokenizers.Split(Regex(split), behavior="isolated") for split in _SPLITS[name]]
    bytewise = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    backend.pre_tokenizer = pre_tokenizers.Sequence([*splits, bytewise])
    backend.decoder = decoders.ByteLevel()
    ends = set(end_tokens(data))
    control = [token for number, token in enumerate(tokens) if kinds[number] == _CONTROL or number in ends]
    backend.add_special_tokens([AddedToken(token, normalized=False) for token in control])
    defined = [token for token, kind in zip(tokens, kinds, strict=False) if kind == _USER_DEFINED]
    backend.add_tokens([AddedToken(token, normalized=False) for token in defined if token not in control])
    return backend
