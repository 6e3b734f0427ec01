"""One family's way to write tool calls, and how calls are read back from a model's text.

Models forget quotes, brackets and ends, so the readers here take what can be understood and never raise.
"""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

from meshmoe.api.tools.schemas import read_value, simple_schemas, types_of


@dataclass(frozen=True)
class ToolCallFormat:
    """One family's way.

    Attributes:
        marks: Texts of a chat template that tell it, all of them together.
        template: Takes texts apart.
        call: What stands before and behind the arguments of a call; NAME is its name, INDEX a number.
        around: What stands before the first call, between two, and behind the last.
        parameter: If arguments are not one JSON object: what stands before and behind each; KEY is its name.
        comma: What stands between two of them.
        nested: Whether objects and lists in arguments are written in the same way, items under the name ``item``.
        thoughts: What stands before and behind the reasoning.
        after_thoughts: What stands between reasoning and the rest.
        answer: What stands before an answer that is no call.
        result_role: Who tells the result of a call, where the template writes down whatever role a message has.
        more_marks: Those that only stand within calls.
        marked: Whether calls have marks. Without, text that reads like one is a call, if there are tools.
        to_json: Arguments as the model writes them, as JSON; the schema tells what cannot be seen in them.
    """

    marks: tuple[str, ...]
    template: dict[str, Any]
    call: tuple[str, str]
    around: tuple[str, str, str] = ("", "\n", "")
    parameter: tuple[str, str] | None = None
    comma: str = ""
    nested: bool = False
    thoughts: tuple[str, str] = ("<think>", "</think>")
    after_thoughts: str = ""
    answer: str = ""
    result_role: str = "tool"
    more_marks: tuple[str, ...] = ()
    marked: bool = True
    to_json: Callable[[str, dict[str, Any]], str] = lambda written, _: written.strip()

    def reasons(self, tokenizer: Any) -> bool:
        """Whether a model of this form may reason before it answers."""
        return self.thoughts[1] in tokenizer.added_tokens_encoder or self.thoughts[1] in str(tokenizer.chat_template)

    def written(self, calls: Sequence[dict[str, Any]]) -> str:
        """Calls as the model writes them.

        Args:
            calls: Each with ``name`` and ``arguments``.
        """
        first, between, last = self.around
        return first + between.join(self._call(at, **call) for at, call in enumerate(calls)) + last

    def _call(self, index: int, name: str, arguments: Any) -> str:
        begin, end = (part.replace("NAME", name).replace("INDEX", str(index)) for part in self.call)
        if self.parameter is None or not isinstance(arguments, dict):
            text = arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)
            return begin + text + end
        return begin + self.comma.join(self._argument(*each) for each in arguments.items()) + end

    def _argument(self, key: str, value: Any) -> str:
        assert self.parameter is not None
        begin, end = (part.replace("KEY", key) for part in self.parameter)
        is_text = isinstance(value, str)
        text = value if is_text and end else json.dumps(value, ensure_ascii=False)
        return begin.replace("IS_STRING", "true" if is_text else "false") + text + end

    @property
    def calls_tools(self) -> bool:
        """Whether there are calls in it at all."""
        return self.call != ("", "")


def gemma_json(written: str, _: dict[str, Any]) -> str:
    """Gemma leaves the quotes around keys away and has a token of its own for those of strings."""
    parts = written.strip().split('<|"|>')
    parts[::2] = [re.sub(r"([{,]\s*)([\w.$-]+)\s*:", r'\1"\2":', part) for part in parts[::2]]
    parts[1::2] = [json.dumps(part, ensure_ascii=False) for part in parts[1::2]]
    return "".join(parts)


def without_fence(written: str, _: dict[str, Any]) -> str:
    """DeepSeek-V3 and R1 write arguments into a fenced block of Markdown; the fence is cut off here."""
    return written.strip().removesuffix("```").rstrip()


MINIMAX_TAG = "]<]minimax[>["
_MINIMAX_TAGS = re.compile(r"\]<\]minimax\[>\[<(?P<end>/?)(?P<name>[^>]+)>")


def minimax_json(written: str, schema: dict[str, Any]) -> str:
    """MiniMax-M3 writes what is in lists and objects as elements within elements."""
    return json.dumps(_element({"type": "object", **schema}, schema, written), ensure_ascii=False)


def _element(schema: Any, whole: dict[str, Any], text: str) -> Any:
    simple = simple_schemas(schema, whole)
    types, inner = types_of(schema, whole), _elements(text)
    if "string" in types:
        return read_value(text, types)
    if inner and all(name == "item" for name, _ in inner) and ("array" in types or not types):
        items: Any = next((each["items"] for each in simple if "items" in each), {})
        return [_element(items, whole, each) for _, each in inner]
    if inner or types == {"object"}:
        known = {name: of for each in simple for name, of in each.get("properties", {}).items()}
        others: Any = next((each["additionalProperties"] for each in simple if "additionalProperties" in each), {})
        if inner or not text.strip():
            return {name: _element(known.get(name, others), whole, each) for name, each in inner}
    return [] if types == {"array"} and not text.strip() else read_value(text, types)


def _elements(text: str) -> list[tuple[str, str]]:
    """The outermost elements of a text: their names, and what is in them."""
    found: list[tuple[str, str]] = []
    depth, name, begin = 0, "", 0
    for tag in _MINIMAX_TAGS.finditer(text):
        if tag["end"]:
            depth -= 1
            if depth == 0:
                found.append((name, text[begin : tag.start()]))
        else:
            if depth == 0:
                name, begin = tag["name"], tag.end()
            depth += 1
    return [*found, (name, text[begin:])] if depth > 0 else found


_STRING = r"""'(?:[^'\\]|\\.|'(?!\s*(?:[,)\]}:]|\Z)))*'|"(?:[^"\\]|\\.|"(?!\s*(?:[,)\]}:]|\Z)))*\""""
"""A text in quotes; models forget to escape those within."""
_PYTHON_CALL = re.compile(r"[\s\[,]*(?P<name>[\w.-]+)\s*\(")
_PYTHON_KEY = re.compile(r"[\s,]*(?P<key>[\w.$-]+)\s*=\s*")
_PYTHON_VALUE = re.compile(rf"{_STRING}|[(\[{{]|[)\]}}]|,|[^\"'()\[\]{{}},]+|.", re.DOTALL)
_CONSTANTS = {"true": "True", "false": "False", "null": "None"}


def _python_calls(text: str) -> list[tuple[str, str]]:
    """Calls as in Python, ``[f(a=1, b="x"), g()]``; the arguments of one that was cut off are no JSON."""
    calls: list[tuple[str, str]] = []
    at = 0
    while call := _PYTHON_CALL.match(text, at):
        arguments, at = dict[str, Any](), call.end()
        while key := _PYTHON_KEY.match(text, at):
            begin = at = key.end()
            depth = 0
            while piece := _PYTHON_VALUE.match(text, at):
                depth += (piece[0] in ("(", "[", "{")) - (piece[0] in (")", "]", "}"))
                if depth < 0 or (depth == 0 and piece[0] == ","):
                    break
                at = piece.end()
            arguments[key["key"]] = _python_value(text[begin:at].strip())
        complete = text[at:].lstrip().startswith(")")
        at = text.find(")", at) + 1 if complete else len(text)
        calls.append((call["name"], json.dumps(arguments, ensure_ascii=False)[: None if complete else -1]))
    return calls


def _python_value(written: str) -> Any:
    with suppress(ValueError):
        return json.loads(written, strict=False)
    named = re.sub(rf"{_STRING}|\b(?:true|false|null)\b", lambda found: _CONSTANTS.get(found[0], found[0]), written)
    with suppress(ValueError, SyntaxError, MemoryError, RecursionError):
        value = ast.literal_eval(named.replace("\n", "\\n"))
        json.dumps(value)  # raises where it is none, such as a set
        return value
    return written[1:-1] if written[:1] in ("'", '"') and written[-1:] == written[:1] else written


def calls_in(
    value: Any, form: ToolCallFormat | None, schemas: Mapping[str, dict[str, Any]] = MappingProxyType({})
) -> list[tuple[str, str]]:
    """The calls in what a template's region ``tool_calls`` was parsed to: names, and arguments as JSON.

    Args:
        value: An object as OpenAI has it, with arguments as text or as an object; or text with JSON in it. What the
            model wrote may be wrong or incomplete, and then the arguments are what there is.
        form: Whose template it was; None for a tokenizer's own.
        schemas: Of the arguments, by the names of tools.
    """
    if isinstance(value, list):
        return [call for item in value for call in calls_in(item, form, schemas)]
    if isinstance(value, str):
        return _calls_in_text(value.strip())
    function = value.get("function", value)
    if isinstance(function, str):
        return _calls_in_text(function)
    arguments = function.get("arguments", function.get("parameters"))
    arguments = {} if arguments is None else arguments
    name = str(function["tool_name"] if "tool_name" in function else function["name"])
    if isinstance(arguments, str):
        return [(name, form.to_json(arguments, schemas.get(name, {})) if form else arguments)]
    return [(name, json.dumps(arguments, ensure_ascii=False))]


_JSON = json.JSONDecoder(strict=False)  # models write line ends into strings as they are
_NAME_INSIDE = re.compile(
    r'\[?\s*\{\s*(?:"(?:type|tool_call_id)"\s*:\s*"[^"]*"\s*,\s*)?"(?:tool_)?name"\s*:\s*"(?P<name>[^"]+)"\s*'
    r'(?:,\s*"(?:arguments|parameters)"\s*:\s*(?P<arguments>.*))?',
    re.DOTALL,
)
_NAME_BEFORE = re.compile(
    r"(?P<name>[\w.-]+)\s*(?:\[CALL_ID\]\s*\w+\s*)?(?:\[ARGS\])?\s*(?P<arguments>\{.*)?", re.DOTALL
)


def _calls_in_text(text: str) -> list[tuple[str, str]]:
    """Calls as JSON, one document behind the other, or as a name before its arguments, or as in Python."""
    calls: list[tuple[str, str]] = []
    while text := text.lstrip(" \n;,"):
        try:
            value, end = _JSON.raw_decode(text)
            calls += calls_in(value, None)
        except (ValueError, KeyError, AttributeError):
            match = _NAME_INSIDE.match(text) or _NAME_BEFORE.fullmatch(text)
            return calls + ([(match["name"], match["arguments"] or "")] if match else _python_calls(text))
        text = text[end:]
    return calls
