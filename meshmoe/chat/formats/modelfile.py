"""Reads what an Ollama model has beside its weights: the template, messages and parameters of its Modelfile."""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Mapping
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from meshmoe.chat.defaults import Modelfile
from meshmoe.chat.fields import StopString
from meshmoe.chat.formats import SIGNATURE, adds_bos, format_of, is_format_of, is_own_template
from meshmoe.chat.formats.go_templates import RESULTS_FROM_USER, arrangement_of, fields_in, jinja_of
from meshmoe.chat.formats.renderers import renderer_template
from meshmoe.core.errors import CheckpointError
from meshmoe.core.nesting import parse_json
from meshmoe.core.request_limits import STOP_STRINGS_MAX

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

_CONTROL_TOKEN = re.compile(r"<[^<>]+>|\[[^\[\]]+\]")

_NO_TEXT = re.compile(r"<[^<>\s]+>|\[[^\[\]\s]+\]|probe of|\b(?:system|user|assistant|model|tool)\b|\\[nt]")
"""Matches what marks the turns of a chat, and so tells the model nothing else."""

_GO_STRING = re.compile(r'"(?:[^"\\]|\\.)*"|`[^`]*`')

type _Share = Annotated[float, Meta(ge=0, le=1)]
type _Penalty = Annotated[float, Meta(ge=-2, le=2)]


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
    stop: Annotated[list[StopString], Meta(max_length=STOP_STRINGS_MAX)] | None = None


class _Context(msgspec.Struct):
    num_ctx: int | None = None


PARAMETER_NAMES = (
    *(name for kind in (_Parameters, _Stops, _Context) for name in kind.__struct_encode_fields__),
    *("typical_p", "num_keep", "num_batch", "num_gpu", "main_gpu", "num_thread", "use_mmap", "draft_num_predict"),
    *("mirostat", "mirostat_eta", "mirostat_tau", "tfs_z", "penalize_newline"),
    *("numa", "low_vram", "f16_kv", "logits_all", "vocab_only", "use_mlock"),
)
"""The parameters that Ollama has or once had. Only those of the first line have an effect here."""


class _Message(msgspec.Struct):
    role: Literal["system", "user", "assistant", "tool"]
    content: str = ""
    images: Annotated[list[Any], Meta(max_length=0)] | None = None
    tool_calls: Annotated[list[Any], Meta(max_length=0)] | None = None


class _Unsupported(msgspec.Struct):
    typical_p: Annotated[float, Meta(ge=1, le=1)] | None = None


def keep_modelfile(modelfile: Modelfile, tokenizer: Any) -> None:
    """Make a Modelfile part of a tokenizer's files, which the model's digest covers and which peers receive.

    Raises:
        CheckpointError: Its parameters or messages are invalid.
    """
    check_modelfile(modelfile)
    # The digests of Ollama's models cover a list without the last two fields.
    is_plain = modelfile.is_ollamas and not modelfile.is_template_chosen
    tokenizer.init_kwargs[_KEY] = list(modelfile[:-2] if is_plain else modelfile)


def check_modelfile(modelfile: Modelfile) -> None:
    """Raise `CheckpointError` if a Modelfile's parameters or messages are invalid, or cannot be applied."""
    sampling_of(modelfile)
    _decode(modelfile, "parameters", _Stops)
    _decode(modelfile, "parameters", _Unsupported)
    context_tokens_of(modelfile)
    messages_of(modelfile)


def add_modelfile(modelfile: Modelfile | None, tokenizer: Any) -> None:
    """Give a loaded tokenizer a Modelfile and its chat format, in place of any other. Raises `CheckpointError`."""
    if modelfile is not None and modelfile != modelfile_in(tokenizer):
        keep_modelfile(modelfile, tokenizer)
        tokenizer.chat_template = getattr(tokenizer, "template_before_modelfile", tokenizer.chat_template)
        apply_template(modelfile, tokenizer)


def with_modelfile(modelfile: Modelfile, tokenizer: Any) -> Any:
    """Do `add_modelfile` to a copy of a tokenizer, which shares its vocabulary."""
    other = copy.copy(tokenizer)
    other.init_kwargs = dict(tokenizer.init_kwargs)
    add_modelfile(modelfile, other)
    return other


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
        parameters.max_tokens = -1
    return {name: value for name, value in msgspec.structs.asdict(parameters).items() if value is not None}


def ollamas_parameters(sampling: Mapping[str, float]) -> dict[str, float]:
    """Give sampling parameters the names that they have in a Modelfile. This is the inverse of `sampling_of`."""
    names = dict(zip(_Parameters.__struct_fields__, _Parameters.__struct_encode_fields__, strict=True))
    return {names[name]: value for name, value in sampling.items()}


def context_tokens_of(modelfile: Modelfile) -> int | None:
    """Return ``num_ctx``, or None if it is not set. Raises `CheckpointError`."""
    tokens = _decode(modelfile, "parameters", _Context).num_ctx
    return tokens if tokens is not None and tokens > 0 else None


def stops_of(modelfile: Modelfile, tokenizer: Any, *, only_of_format: bool = False) -> tuple[str, ...]:
    """Return the stop strings, given a tokenizer after `apply_template`. Raises `CheckpointError`.

    The control tokens of a Go template that is not used are left out, because they may be part of a response in the
    format of the file's template. With ``only_of_format``, so is all that does not belong to the chat format.
    """
    stops = []
    for stop in filter(None, _decode(modelfile, "parameters", _Stops).stop or ()):
        marks = _CONTROL_TOKEN.findall(stop)
        has_control_token = any(tokenizer.backend_tokenizer.token_to_id(mark) is not None for mark in marks)
        is_in_template = len(stop.strip()) > 1 and stop.strip() in modelfile.template
        if has_control_token and is_in_template and _files_template(tokenizer) and not is_base_model(tokenizer):
            continue
        if has_control_token or is_in_template or not only_of_format:
            stops.append(stop)
    return tuple(stops)


def has_ollamas_format(tokenizer: Any) -> bool:
    """Return whether chats are formatted as by a Go template or a renderer, and not by the file's own template."""
    modelfile = modelfile_in(tokenizer)
    return modelfile is not None and bool(modelfile.renderer or (modelfile.template and not _files_template(tokenizer)))


def parameters_of(modelfile: Modelfile) -> dict[str, Any]:
    """Return all parameters under Ollama's names, even those without an effect here. Raises `CheckpointError`."""
    return _decode(modelfile, "parameters", dict[str, Any])


def modelfile_text(weights: str, modelfile: Modelfile | None, license_text: str = "") -> str:
    """Write the file from which ``ollama create`` makes a copy of a model, given a name for its bare weights."""
    lines = [f"FROM {weights}"]
    if modelfile is not None:
        texts = {"TEMPLATE": modelfile.template, "SYSTEM": modelfile.system, "RENDERER": modelfile.renderer}
        lines += [f"{command} {_quoted(text)}" for command, text in texts.items() if text]
        for key, given in parameters_of(modelfile).items():
            values = given if isinstance(given, list) else [given]
            lines += [f"PARAMETER {key} {_quoted(value)}" for value in values if value is not None]
        lines += [f"MESSAGE {role} {_quoted(content)}" for role, content in messages_of(modelfile)]
    if license_text:
        lines.append(f"LICENSE {_quoted(license_text)}")
    return "\n".join(lines) + "\n"


def _quoted(value: object) -> str:
    if not isinstance(value, str):
        return json.dumps(value)
    return f'"""{value}"""' if '"' in value or "\n" in value else f'"{value}"'


def is_base_model(tokenizer: Any) -> bool:
    """Return whether a single prompt goes to the model as it is, and not as a chat."""
    return not tokenizer.chat_template or str(tokenizer.chat_template).startswith(_BASE_MODEL)


def apply_template(modelfile: Modelfile, tokenizer: Any) -> None:
    """Give a tokenizer the chat format that Ollama would use: its renderer's, or else its Go template.

    The GGUF file's own template stands in if that format cannot be written, or if it can do more than the Go template,
    but never for a template that a user has chosen or that has instructions of its own. If no template can apply the
    Modelfile in full, the tokenizer gets one that refuses every chat with the reason. A Go template that writes
    nothing but the prompt makes a base model (`is_base_model`).
    """
    tokenizer.template_before_modelfile = tokenizer.chat_template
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
        if template:
            _stand_in(modelfile, tokenizer)
    elif probed.strip() == "probe of user" and not fields_in(template) & {"System", "Messages"}:
        for_chats = translated if modelfile.is_template_chosen else files_template.removeprefix(_BASE_MODEL)
        tokenizer.chat_template = _BASE_MODEL + for_chats if for_chats else None
    else:
        written = probed + (_probe(tokenizer, translated, "system", "user", "assistant", "user") or "")
        may_stand_in = not modelfile.is_template_chosen and _has_words_of(written, files_template)
        if not may_stand_in or not _abilities_of_jinja(files_template) > _abilities_of_go(template):
            tokenizer.chat_template = _completed(translated, template, tokenizer, may_stand_in=may_stand_in)


def _has_words_of(text: str, template: str) -> bool:
    """Return whether a template has all words of a text, so that no instruction is lost if it stands in for that."""
    words, own = (set(re.findall(r"\w+", _NO_TEXT.sub(" ", one.lower()))) for one in (text, template))
    return words <= own


def _abilities_of_go(template: str) -> set[str]:
    fields = fields_in(template)
    return {ability for ability, (needed, _) in _ABILITIES.items() if fields & needed}


def _abilities_of_jinja(template: str) -> set[str]:
    """Ollama takes any mention of calls for tools, and so loses ``think: false`` with DeepSeek-R1. This does not."""
    return {ability for ability, (_, pattern) in _ABILITIES.items() if re.search(pattern, template)}


def _completed(translated: str, template: str, tokenizer: Any, *, may_stand_in: bool) -> str:
    """Add what Ollama does around a Go template, and let the file's template handle tools if only that can."""
    files_template = _files_template(tokenizer)
    if "probe of tool" not in (_probe(tokenizer, translated, "user", "assistant", "tool") or ""):
        translated = RESULTS_FROM_USER + translated
    if adds_bos(tokenizer) and not template.lstrip().startswith(tokenizer.bos_token):
        translated = "{{ bos_token }}" + translated
    if "tools" in _abilities_of_go(template):
        return SIGNATURE + translated
    if may_stand_in and "tools" in _abilities_of_jinja(files_template):
        with_tools = files_template.removesuffix("\n")
        return f"{SIGNATURE}{{% if tools %}}\n{with_tools}{{% else %}}{translated}{{% endif %}}"
    # The API lists the tools itself if it finds the syntax of calls in a template.
    syntax = re.sub("#}|tools", " ", files_template) if "tool_call" in files_template else ""
    return f"{SIGNATURE}{translated}{{#- {syntax} #}}"


def _stand_in(modelfile: Modelfile, tokenizer: Any) -> None:
    """Replace a Go template that cannot be translated by the file's, by ours for the same turns, or by a refusal."""
    files_template = _files_template(tokenizer)
    own = format_of(tokenizer) if tokenizer.chat_template and not files_template else None
    stand_in = tokenizer.chat_template if own is not None and is_format_of(own, modelfile.template) else files_template
    # Of an action, only the strings in it can reach the prompt.
    text = re.sub(r"(?s)\{\{.*?\}\}", lambda action: " ".join(_GO_STRING.findall(action[0])), modelfile.template)
    if not stand_in or not _has_words_of(text, stand_in):
        tokenizer.chat_template = _refusal(modelfile, "a Go template that meshmoe cannot translate")
    elif not files_template:
        tokenizer.chat_template = SIGNATURE + arrangement_of(modelfile.template) + stand_in.removeprefix(SIGNATURE)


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
    named = tokenizer.chat_template or ""
    template: str = named.get("default", "") if isinstance(named, dict) else named
    return "" if is_own_template(template) else template


def _decode[T](modelfile: Modelfile, layer: str, kind: type[T], empty: str = "{}") -> T:
    try:
        return parse_json(getattr(modelfile, layer) or empty, kind)
    except msgspec.DecodeError as error:
        raise CheckpointError(f"Ollama's {modelfile.name} has invalid {layer} ({error}): pull it again") from error


def _refusal(modelfile: Modelfile, means: str) -> str:
    reason = (
        f"Ollama formats the chats of {modelfile.name} with {means}, and its file has no template that does the same; "
        "download the model from Hugging Face with `meshmoe pull OWNER/NAME`"
    )
    return f"{{{{ raise_exception({json.dumps(reason)}) }}}}"
