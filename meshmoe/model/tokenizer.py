"""Load a checkpoint's tokenizer from its tokenizers, SentencePiece or tiktoken files.

A checkpoint's own code is never run. Some tokenizers are such code around a tiktoken file. That file defines everything
except the pre-tokenizer pattern, so the patterns of the published classes are listed here.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

from tokenizers import Regex, decoders, pre_tokenizers, processors
from transformers.integrations.gguf.gguf_tokenizer_mapping import GGUF_PRE_TOKENIZER_SPLITS

from meshmoe.chat.formats import format_of, own_template
from meshmoe.chat.formats.modelfile import apply_template, modelfile_in
from meshmoe.core.errors import CheckpointError, brief
from meshmoe.core.files import decode_text
from meshmoe.core.nesting import parse_lenient_json
from meshmoe.model.architecture import quiet_transformers
from meshmoe.model.config_file import in_utf8, require_json
from meshmoe.model.tokenizer_file import from_pretrained

_LLAMA3_TOKENS = {128_006: "<|start_header_id|>", 128_009: "<|eot_id|>"}

_UPPER, _LOWER = (rf"[{kinds}\p{{Lm}}\p{{Lo}}\p{{M}}&&[^\p{{Han}}]]" for kinds in (r"\p{Lu}\p{Lt}", r"\p{Ll}"))
_WORD = r"[^\r\n\p{L}\p{N}]?%s(?i:'s|'t|'re|'ve|'m|'ll|'d)?"
# Moonshot's models (Kimi, Moonlight) split like OpenAI's o200k, but keep runs of Chinese characters separate.
KIMI_SPLIT = "|".join(
    (
        r"\p{Han}+",
        _WORD % f"{_UPPER}*{_LOWER}+",
        _WORD % f"{_UPPER}+{_LOWER}*",
        r"\p{N}{1,3}",
        r" ?[^\s\p{L}\p{N}]+[\r\n]*",
        r"\s*[\r\n]+",
        r"\s+(?!\S)",
        r"\s+",
    )
)
_SPLITS = {"TikTokenTokenizer": KIMI_SPLIT}
"""Pre-tokenizer patterns of tiktoken tokenizers, keyed by the class name in tokenizer_config.json."""

_TIKTOKEN_LINE = re.compile(rb"[A-Za-z0-9+/]+={0,2} \d+\r?\n")


def load_tokenizer(directory: Path) -> Any:
    """Load the transformers tokenizer of a checkpoint, or of a store that has the model's tokenizer files.

    Raises:
        CheckpointError: The tokenizer is missing, is damaged, or needs remote code.
    """
    # Prompts are tokenized one at a time, so the library's thread pool is useless. It would start with the first
    # request, and the library panics if there is no memory for the threads by then.
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
    # Otherwise tiktoken reuses its cached copy of a file with this name, from a directory that any user can write to.
    os.environ["TIKTOKEN_CACHE_DIR"] = ""
    split = _own_split(directory)
    try:
        with in_utf8(directory) as clean, quiet_transformers():
            tokenizer = from_pretrained(clean)
        reads = bool(tokenizer("a", add_special_tokens=False).input_ids)
    except CheckpointError:
        raise
    except Exception as error:  # the libraries raise all sorts of exceptions for damaged files
        require_json(directory)
        raise CheckpointError(f"{directory}: the tokenizer cannot be loaded: {brief(error)}") from error
    if not reads:
        raise CheckpointError(
            f"{directory} has no tokenizer: put the model's tokenizer.json (or tokenizer.model) beside its weights"
        )
    if split is not None:
        tokenizer.backend_tokenizer.pre_tokenizer = _byte_level(split)
    _hide_filler_tokens(tokenizer)
    if (config := _generated_config(directory)) is not None:
        _repair_early_llama3(tokenizer)
        if not tokenizer.chat_template and (name := format_of(tokenizer)) is not None:
            tokenizer.chat_template = own_template(name, tokenizer, config)
        if (modelfile := modelfile_in(tokenizer)) is not None:
            apply_template(modelfile, tokenizer)
    return tokenizer


def _generated_config(directory: Path) -> dict[str, Any] | None:
    """Return a config.json that was generated from a GGUF file. One that transformers has saved names its version."""
    try:
        config = dict(parse_lenient_json((directory / "config.json").read_bytes()))
    except (OSError, ValueError, TypeError):
        return None
    return config if "transformers_version" not in config and (directory / "tokenizer.json").is_file() else None


def _repair_early_llama3(tokenizer: Any) -> None:
    """Give Llama 3's vocabulary its pre-tokenizer and BOS token if its GGUF file names no pre-tokenizer.

    The tokenizer's files have GPT-2's then, and cannot change, because they are part of the model's digest.
    """
    backend = tokenizer.backend_tokenizer
    is_llama3 = all(backend.id_to_token(number) == token for number, token in _LLAMA3_TOKENS.items())
    if not is_llama3 or backend.pre_tokenizer is None or len(backend.pre_tokenizer.pre_tokenize_str("1234")) > 1:
        return
    backend.pre_tokenizer = _byte_level(GGUF_PRE_TOKENIZER_SPLITS["llama-bpe"])
    backend.model.ignore_merges = True
    if (bos := tokenizer.bos_token) is None:
        return
    special = [(bos, tokenizer.bos_token_id)]
    backend.post_processor = processors.TemplateProcessing([bos, "$A"], [bos, "$A", bos, "$B"], special)
    template = tokenizer.chat_template
    if isinstance(template, str) and "bos_token" not in template and bos not in template:
        tokenizer.chat_template = "{{ bos_token }}" + template


def _byte_level(split: str) -> pre_tokenizers.PreTokenizer:
    bytewise = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    return pre_tokenizers.Sequence([pre_tokenizers.Split(Regex(split), behavior="isolated"), bytewise])


def _hide_filler_tokens(tokenizer: Any) -> None:
    """Give no text to the tokens with which llama.cpp's converter fills a vocabulary up to the size of the logits.

    They have none in llama.cpp, and the original tokenizer lacks them. The tokenizer's files cannot say so, because
    they are part of the model's digest.
    """
    backend = getattr(tokenizer, "backend_tokenizer", None)
    if backend is None or not isinstance(backend.decoder, decoders.ByteLevel):
        return
    last = backend.get_vocab_size(with_added_tokens=False) - 1
    if backend.id_to_token(last) == f"[PAD{last}]":
        backend.decoder = decoders.Sequence([decoders.Replace(Regex(r"\A\[PAD\d+\]\z"), ""), backend.decoder])


def _own_split(directory: Path) -> str | None:
    """Return the pre-tokenizer pattern if the tokenizer is remote code around a tiktoken file, else None."""
    named = [directory / name for name in ("tiktoken.model", "tokenizer.model")]
    found = next((path for path in named if path.is_file()), None)
    if found is None or (directory / "tokenizer.json").is_file():
        return None
    try:
        with found.open("rb") as file:
            if not _TIKTOKEN_LINE.match(file.readline(1000)):
                return None
        config = parse_lenient_json(decode_text((directory / "tokenizer_config.json").read_bytes()))
    except (OSError, ValueError):
        return None  # transformers will report the problem
    if not isinstance(config, dict) or "auto_map" not in config:
        return None
    name = config.get("tokenizer_class")
    if name not in _SPLITS:
        raise CheckpointError(
            f"{directory}: the tokenizer ({name}) needs remote code, which is never run: use a copy of the model "
            "that has a tokenizer.json"
        )
    return _SPLITS[name]
