"""Reads what an Ollama model has beside its weights: the template, messages and parameters of its Modelfile."""

from __future__ import annotations

import json
import logging
import re
from typing import Annotated, Any, Literal, TypeVar

import msgspec
from msgspec import Meta

from meshmoe.chat.defaults import Modelfile
from meshmoe.chat.formats import SIGNATURE, adds_bos, format_of, is_format_of, is_own_template
from meshmoe.chat.formats.go_templates import RESULTS_FROM_USER, arrangement_of, fields_in, jinja_of
from meshmoe.chat.formats.renderers import renderer_template
from meshmoe.core.errors import CheckpointError

T = TypeVar("T")

_log = logging.getLogger(__name__)

REPEAT_LAST_N_DEFAULT = 64
"""The number of recent tokens to which Ollama applies its penalties."""

_KEY = "ollama_modelfile"
"""The key in tokenizer_config.json under which a pulled model has its Modelfile."""

_BASE_MODEL = "{#- a base model #}"
"""Precedes the chat template that the file of a base model has inherited. Only chats use it."""

_ABILITIES = {
    "tools": ({"Tools"}, r"\btools\b"),
    "reasoning": ({"Thinking", "Think", "IsThinkSet"}, "</think>|enable_thinking|reasoning_effort"),
    "a switch for reasoning": ({"Think", "IsThinkSet"}, "enable_thinking|reasoning_effort"),
    "a suffix": ({"Suffix"}, "(?!)"),
}
"""What a template can do: the fields that show it in Go, and a pattern that shows it in Jinja."""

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
    """Return the stop strings, given a tokenizer after `apply_template`. Raises `CheckpointError`.

    They belong to the Modelfile's template. A model that uses its GGUF file's template gets none, because they might be
    part of a response in that format.
    """
    if _files_template(tokenizer) and not is_base_model(tokenizer):
        return ()
    return tuple(filter(None, _decode(modelfile, "parameters", _Stops).stop or ()))


def is_base_model(tokenizer: Any) -> bool:
    """Return whether a single prompt goes to the model as it is, and not as a chat."""
    return not tokenizer.chat_template or str(tokenizer.chat_template).startswith(_BASE_MODEL)


def apply_template(modelfile: Modelfile, tokenizer: Any) -> None:
    """Give a tokenizer the chat format that Ollama would use: its renderer's, or else its Go template.

    The GGUF file's own template stays if that format cannot be written, or if it can do more than the Go template. If
    the file has none then, the tokenizer gets a template that refuses every chat with the reason. A Go template that
    writes nothing but the prompt makes a base model (`is_base_model`).
    """
    files_template = _files_template(tokenizer)
    template = modelfile.template
    translated = jinja_of(template) if template else None
    probed = None if translated is None else _probe(tokenizer, translated, "user")
    if modelfile.renderer:
        if (rendering := renderer_template(modelfile.renderer)) is not None:
            tokenizer.chat_template = SIGNATURE + rendering
        elif not tokenizer.chat_template:
            tokenizer.chat_template = _refusal(modelfile, f"its built-in renderer {modelfile.renderer}")
    elif translated is None or probed is None:
        if template and not files_template:
            _imitate(modelfile, tokenizer)
    elif probed.strip() == "probe of user" and not fields_in(template) & {"System", "Messages"}:
        tokenizer.chat_template = _BASE_MODEL + files_template.removeprefix(_BASE_MODEL) if files_template else None
    elif not _abilities_of_jinja(files_template) > _abilities_of_go(template):
        tokenizer.chat_template = _completed(translated, template, tokenizer)


def _abilities_of_go(template: str) -> set[str]:
    fields = fields_in(template)
    return {ability for ability, (needed, _) in _ABILITIES.items() if fields & needed}


def _abilities_of_jinja(template: str) -> set[str]:
    """Ollama takes any mention of calls for tools, and so loses ``think: false`` with DeepSeek-R1. This does not."""
    return {ability for ability, (_, pattern) in _ABILITIES.items() if re.search(pattern, template)}


def _completed(translated: str, template: str, tokenizer: Any) -> str:
    """Add what Ollama does around a Go template, and let the file's template handle tools if only that can."""
    files_template = _files_template(tokenizer)
    if "probe of tool" not in (_probe(tokenizer, translated, "user", "assistant", "tool") or ""):
        translated = RESULTS_FROM_USER + translated
    if adds_bos(tokenizer) and not template.lstrip().startswith(tokenizer.bos_token):
        translated = "{{ bos_token }}" + translated
    if "tools" in _abilities_of_go(template):
        return SIGNATURE + translated
    if "tools" in _abilities_of_jinja(files_template):
        with_tools = files_template.removesuffix("\n")
        return f"{SIGNATURE}{{% if tools %}}\n{with_tools}{{% else %}}{translated}{{% endif %}}"
    # The API lists the tools itself if it finds the syntax of calls in a template.
    syntax = re.sub("#}|tools", " ", files_template) if "tool_call" in files_template else ""
    return f"{SIGNATURE}{translated}{{#- {syntax} #}}"


def _imitate(modelfile: Modelfile, tokenizer: Any) -> None:
    """Replace a Go template that cannot be translated by our template for the same turns, or else by a refusal."""
    own = format_of(tokenizer) if tokenizer.chat_template else None
    if own is None or not is_format_of(own, modelfile.template):
        tokenizer.chat_template = _refusal(modelfile, "a Go template that meshmoe cannot translate")
        return
    _log.warning(
        "the Go template of Ollama's %s cannot be translated, so its chats get meshmoe's %s template, without any "
        "instructions that the original contains",
        modelfile.name,
        own,
    )
    arrangement = arrangement_of(modelfile.template)
    tokenizer.chat_template = SIGNATURE + arrangement + tokenizer.chat_template.removeprefix(SIGNATURE)


def _probe(tokenizer: Any, template: str, *roles: str) -> str | None:
    """Render a chat whose messages say ``probe of ROLE``. Returns None if the template fails."""
    chat = [{"role": role, "content": f"probe of {role}"} for role in roles]
    try:
        return str(
            tokenizer.apply_chat_template(chat, chat_template=template, tokenize=False, add_generation_prompt=True)
        )
    except Exception:  # a template may raise anything
        return None


def _files_template(tokenizer: Any) -> str:
    """Return the tokenizer's template if that is its GGUF file's, and otherwise an empty string."""
    template: str = tokenizer.chat_template or ""
    return "" if is_own_template(template) else template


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
