"""Divides a model's output into the regions of a response template, with transformers' parser."""

from __future__ import annotations

import json
from copy import deepcopy
from typing import Any

from transformers.utils.chat_parsing import ResponseParser
from transformers.utils.chat_parsing.response_templates import load_response_template

from meshmoe.chat.tools.call_syntax import ToolCallFormat
from meshmoe.chat.tools.calls import calls_in


class RegionParser(ResponseParser):
    """transformers' parser, with more detailed events.

    An opening event has the marker's ``text``, and the ``name`` in it. A closing event has ``has_tag``, which is false
    if only the end of the output has ended the region.
    """

    _body_begin = 0

    @property
    def region(self) -> str | None:
        """The name of the current region."""
        return self._current

    def _open_explicit(self, events: list[dict[str, Any]], field: Any, m: Any) -> None:
        super()._open_explicit(events, field, m)
        name = self._captures.get("name")
        events[-1] |= {"text": m[0], "name": name and name.strip()}
        self._body_begin = m.end()

    def _close_current(self, events: list[dict[str, Any]]) -> None:
        has_tag = self._body_begin + len(self._body) < len(self._buffer)
        count = len(events)
        super()._close_current(events)
        for event in events[count:]:
            event["has_tag"] = has_tag


def choose_template(tokenizer: Any, form: ToolCallFormat | None, opening: str) -> tuple[dict[str, Any] | None, str]:
    """Return the response template for a model, and the part of the prompt's end ``opening`` that it must parse.

    A tokenizer's own template is used, unless it describes the same syntax as ``form``, whose parsers tolerate slips.
    """
    own = getattr(tokenizer, "response_template", None)
    if not own:
        return None if form is None else form.template, opening
    own = _lenient(own)
    if form is not None and form.calls_tools and _understands(own, form):
        return form.template, load_response_template(own).truncate_past_last_anchor(opening)
    return own, opening


def has_json_calls(template: dict[str, Any]) -> bool:
    """Return whether a tokenizer's own template describes calls that are plain JSON objects."""
    calls = template["fields"].get("tool_calls", {})
    is_plain = calls.get("content") == "json" and calls["content_args"].keys() == {"allow_non_json"}
    return is_plain and calls.get("transform") in (None, {"type": "function", "function": "{content}"})


def _understands(template: dict[str, Any], form: ToolCallFormat) -> bool:
    """Return whether a template parses a message in the syntax of ``form`` correctly."""
    thought = f"{form.thoughts[0]}probe0001{form.thoughts[1]}{form.after_thoughts}"
    text = thought + form.written([{"name": "probe", "arguments": {"key": 1}}])
    reasons = bool(template["fields"].keys() & {"reasoning_content", "thinking", "reasoning"})
    try:
        parser = ResponseParser(template, "")
        parser.feed(text)
        message, _ = parser.finalize()
        ((name, arguments),) = calls_in(message["tool_calls"], may_repeat=False)
        is_same_call = name == "probe" and "key" in json.loads(arguments)
    except Exception:  # a tokenizer's own template may raise anything
        return False
    return is_same_call and not (reasons and "probe0001" in str(message.get("content")))


def _lenient(template: dict[str, Any]) -> dict[str, Any]:
    """Make a tokenizer's response template accept any output, including truncated output."""
    template = deepcopy(template)
    for field in template["fields"].values():
        field["optional"] = True
        if field.get("content") == "json":
            field.setdefault("content_args", {})["allow_non_json"] = True
    return template
