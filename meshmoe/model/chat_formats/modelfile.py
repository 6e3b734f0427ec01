"""Reads what an Ollama model has beside its weights: the template, messages and parameters of its Modelfile."""

from __future__ import annotations

import json
import logging
from typing import Annotated, Any, Literal, TypeVar

import msgspec
from msgspec import Meta

from meshmoe.core.errors import CheckpointError
from meshmoe.model.chat_formats import SIGNATURE, adds_bos, format_of, is_format_of, is_own_template
from meshmoe.model.chat_formats.go_templates import RESULTS_FROM_USER, arrangement_of, jinja_of
from meshmoe.model.hub.ollama import Modelfile

T = TypeVar("T")

_log = logging.getLogger(__name__)

REPEAT_LAST_N_DEFAULT = 64
"""The number of recent tokens to which Ollama applies its penalties."""

_KEY = "ollama_modelfile"
"""The key in tokenizer_config.json under which a pulled model has its Modelfile."""

_Share = Annotated[float, Meta(ge=0, le=1)]
_Penalty = Annotated[float, Meta(ge=-2, le=2)]


class _Parameters(msgspec.Struct, rename={"repetition_penalty": "repeat_penalty", "max_tokens": "num_predict"}):
    temperature: Annotated[float, Meta(ge=0, le=100)] | None = None
    top_k: Annotated[int, Meta(ge=-1, lt=1 << 31)] | None = None
    top_p: _Share | None = None
    min_p: _Share | None = None
    repetition_penalty: Annotated[float, Meta(ge=0, le=10)] | None = None
    frequency_penalty: _Penalty | None = None
    presence_penalty: _Penalty | None = None
    repeat_last_n: Annotated[int, Meta(ge=-1, lt=1 << 31)] | None = None
    max_tokens: int | None = None
    seed: int | None = None


class _Stops(msgspec.Struct):
    stop: list[str] | None = None


class _Message(msgspec.Struct):
    role: Literal["system", "user", "assistant", "tool"]
    content: str = ""


def keep_modelfile(modelfile: Modelfile, tokenizer: Any) -> None:
    """Make a Modelfile part of a tokenizer's files, which the model's digest covers and which peers receive.

    Raises:
        CheckpointError: Its parameters or messages are invalid.
    """
    sampling_of(modelfile)
    messages_of(modelfile)
    tokenizer.init_kwargs[_KEY] = list(modelfile)


def modelfile_in(tokenizer: Any) -> Modelfile | None:
    """Return what `keep_modelfile` has stored, or None. Raises `CheckpointError` if that is damaged."""
    try:
        return msgspec.convert(getattr(tokenizer, "init_kwargs", {}).get(_KEY), Modelfile | None)
    except msgspec.ValidationError as error:
        raise CheckpointError(f"tokenizer_config.json has an invalid {_KEY} ({error}): pull the model again") from None


def messages_of(modelfile: Modelfile) -> tuple[tuple[str, str], ...]:
    """Return the role and the content of each ``MESSAGE``. Raises `CheckpointError`."""
    messages = _decode(modelfile, "messages", list[_Message], "[]")
    return tuple((message.role, message.content) for message in messages)


def sampling_of(modelfile: Modelfile) -> dict[str, float]:
    """Return the sampling parameters by the names of their request fields. Raises `CheckpointError`."""
    parameters = _decode(modelfile, "parameters", _Parameters)
    parameters.repetition_penalty = parameters.repetition_penalty or None  # 0 means none
    has_penalty = parameters.repetition_penalty or parameters.presence_penalty or parameters.frequency_penalty
    if has_penalty and parameters.repeat_last_n is None:
        parameters.repeat_last_n = REPEAT_LAST_N_DEFAULT
    if parameters.max_tokens is not None and parameters.max_tokens < 1:  # no limit
        parameters.max_tokens = None
    return {name: value for name, value in msgspec.structs.asdict(parameters).items() if value is not None}


def stops_of(modelfile: Modelfile, tokenizer: Any) -> tuple[str, ...]:
    """Return the stop strings. Raises `CheckpointError`.

    They belong to the Modelfile's template. A GGUF file that has its own template gets none, because they might be part
    of a response in that format.
    """
    if _has_files_template(tokenizer):
        return ()
    return tuple(filter(None, _decode(modelfile, "parameters", _Stops).stop or ()))


def apply_template(modelfile: Modelfile, tokenizer: Any) -> None:
    """Give a tokenizer the chat format that Ollama would use, unless its GGUF file has a template.

    If that format cannot be written, the tokenizer gets a template that refuses every chat with the reason.
    """
    if _has_files_template(tokenizer):
        return
    own = format_of(tokenizer) if tokenizer.chat_template else None
    template = modelfile.template
    if modelfile.renderer:
        if own is None:
            tokenizer.chat_template = _refusal(modelfile, f"its built-in renderer {modelfile.renderer}")
    elif "".join(template.split()) == "{{.Prompt}}":  # a base model
        tokenizer.chat_template = None
    elif template and (translated := jinja_of(template)) is not None:
        lacks_bos = adds_bos(tokenizer) and not template.lstrip().startswith(tokenizer.bos_token)
        if _drops_tool_results(tokenizer, translated):
            translated = RESULTS_FROM_USER + translated
        tokenizer.chat_template = SIGNATURE + "{{ bos_token }}" * lacks_bos + translated
    elif template and (own is None or not is_format_of(own, template)):
        tokenizer.chat_template = _refusal(modelfile, "a Go template that meshmoe cannot translate")
    elif template:
        _log.warning(
            "the Go template of Ollama's %s cannot be translated, so its chats get meshmoe's %s template, without any "
            "instructions that the original contains",
            modelfile.name,
            own,
        )
        tokenizer.chat_template = SIGNATURE + arrangement_of(template) + tokenizer.chat_template.removeprefix(SIGNATURE)


def _drops_tool_results(tokenizer: Any, template: str) -> bool:
    chat = [{"role": role, "content": f"probe of {role}"} for role in ("user", "assistant", "tool")]
    try:
        return chat[-1]["content"] not in tokenizer.apply_chat_template(chat, chat_template=template, tokenize=False)
    except Exception:  # a template may raise anything, and each chat will then report it
        return False


def _has_files_template(tokenizer: Any) -> bool:
    return bool(tokenizer.chat_template) and not is_own_template(tokenizer.chat_template)


def _decode(modelfile: Modelfile, layer: str, kind: type[T], empty: str = "{}") -> T:
    try:
        return msgspec.json.decode(getattr(modelfile, layer) or empty, type=kind)
    except msgspec.DecodeError as error:
        raise CheckpointError(f"Ollama's {modelfile.name} has invalid {layer} ({error}): pull it again") from None


def _refusal(modelfile: Modelfile, means: str) -> str:
    reason = (
        f"Ollama formats the chats of {modelfile.name} with {means}, and its file has no chat template; download the "
        "model from Hugging Face with `meshmoe pull OWNER/NAME`"
    )
    return f"{{{{ raise_exception({json.dumps(reason)}) }}}}"
