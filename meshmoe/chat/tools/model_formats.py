"""The syntax that each model family uses for reasoning, answers and tool calls.

There is no common format: each family was trained on its own markers. A tokenizer may bring a transformers response
template that parses its model's output. For tokenizers that do not, this module has such templates for the common
formats. The format is detected from the chat template, which renders the calls of earlier turns in the same syntax.

The regions of a template are named ``reasoning_content``, ``tool_calls`` and ``content``. Text in other regions, such
as the markers around a group of calls, is hidden from the client. ``slipped_calls`` matches calls that have the right
outer tag but another family's syntax.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import replace
from functools import cache, lru_cache
from typing import Any

from meshmoe.chat.tools.call_syntax import MINIMAX_TAG, ToolCallFormat
from meshmoe.chat.tools.probing import render_probe

_TEXT = {"content": "text", "content_args": {"strip": False}}
_JSON_CALL = ('{"name": "NAME", "arguments": ', "}")
_CALL = {"type": "function", "function": {"name": "{name}", "arguments": "{content}"}}


def _template(
    calls: dict[str, Any], unseen: list[str], thoughts: tuple[str, str] = ("<think>", "</think>"), **fields: Any
) -> dict[str, Any]:
    """Build a response template for output that starts at the assistant's turn."""
    regions = {
        "reasoning_content": {"open": thoughts[0], "close": thoughts[1], **_TEXT},
        "tool_calls": {**_TEXT, "repeats": True, **calls},
        "unseen": {"open": unseen, "close_pattern": "", **_TEXT},
        "content": _TEXT,
        **fields,
    }
    return {"start_anchor_pattern": r"\A", "fields": regions}


def _parameters(key: str, value_end: str, padding: str = "") -> dict[str, Any]:
    """Describe a region's arguments for `PartialXmlCall`. transformers ignores these settings."""
    return {"content_args": {"strip": False, "key": key, "end": value_end, "padding": padding}, "transform": _CALL}


def _until(end: str, following: str) -> dict[str, str]:
    """End a region with the pattern ``end``, or before the next call if the model has omitted it."""
    return {"close_pattern": f"{end}|(?={following})"}


def _xml_call(opening: str, end: str, key: str, value_end: str, *, after: str, padding: str = "") -> dict[str, Any]:
    """Build the region for calls whose arguments are XML-like elements. Most arguments are regular expressions.

    These formats have no escaping, and a value may be a file that mentions their tags. An end tag therefore counts
    only in the place where the syntax expects it.

    Args:
        opening: The start of a call, with the group ``name``.
        end: The end tag of a call.
        key: The start of an argument, up to its value, with the group ``key``.
        value_end: The end tag of a value.
        after: Text that follows a call. It confirms the call's end if the model omitted `end` or `value_end`.
        padding: Plain text at both ends of a value that is not part of it.
    """
    any_opening = re.sub(r"\?P<\w+>", "?:", opening)
    return {
        "open_pattern": opening,
        "close_pattern": rf"{end}(?:(?<={value_end}\s*{end})|(?<={any_opening}[^<]*{end})|(?=\s*(?:{after}))|\Z)"
        rf"|(?={after})(?<={value_end}\s*)",  # in the other order, a partial match would hold back all text
        **_parameters(key, value_end, padding),
    }


_FUNCTION = r"<function=(?P<name>[^<>\n]+)(?:>|(?=\n<parameter=))"


def _function_call(padding: str) -> dict[str, Any]:
    """Build the region for Qwen3-Coder's calls. The text ``padding`` is removed from both ends of a value."""
    return _xml_call(
        rf"(?:<tool_call>\s*)?{_FUNCTION}",  # Some of these models occasionally omit the first marker.
        "</function>",
        r"<parameter=(?P<key>[^<>\n]+)>|<parameter=(?P<bare_key>[\w.$-]+)(?=\n)",
        "</parameter>",
        after=r"</(?:seed:)?tool_call>|(?:<tool_call>\s*)?<function=",
        padding=padding,
    )


def _json_call(opening: str, end: str) -> dict[str, Any]:
    """Build the region for calls that are JSON. A string in it may mention the end tag, but not after a raw newline."""
    closing = rf'{end}(?:(?<=\n\s*{end})|(?<=[}}\])]\s*{end})(?![\\"])|\Z)'
    return {"open": opening, **_until(closing, rf'{opening}[\s\[]*\{{\s*"')}


def _slipped_json(opening: str, end: str) -> dict[str, Any]:
    """Build the region for JSON calls between the outer tags of a format that has XML-like arguments."""
    closing = _json_call(opening, end)["close_pattern"]
    return {"open_pattern": rf'{opening}\s*(?=[\s\[]*\{{\s*")', "close_pattern": closing, "repeats": True, **_TEXT}


_HARMONY = ToolCallFormat(
    marks=("<|channel|>",),
    template=_template(
        {
            "open_pattern": r"(?:<\|channel\|>\w+\s*)?to=(?:functions\.)?(?P<name>[\w.-]+)\s*(?:<\|channel\|>\w+)?"
            r"\s*(?:<\|constrain\|>)?\s*\w*\s*<\|message\|>",
            **_until(r"<\|call\|>|<\|end\|>|<\|return\|>", r"<\|start\|>assistant"),
            "transform": _CALL,
        },
        ["<|start|>assistant", "<|end|>", "<|return|>", "<|call|>"],
        reasoning_content={"open_pattern": r"<\|channel\|>analysis\s*<\|message\|>", "close": "<|end|>", **_TEXT},
        content={
            "open_pattern": r"<\|channel\|>(?:final|commentary)\s*(?:<\|constrain\|>\s*\w+\s*)?<\|message\|>",
            "close": ["<|end|>", "<|return|>"],
            **_TEXT,
        },
        text=_TEXT,
    ),
    call=("<|channel|>commentary to=functions.NAME <|constrain|>json<|message|>", ""),
    thoughts=("<|channel|>analysis<|message|>", "<|end|>"),
    after_thoughts="<|start|>assistant",
    answer="<|channel|>final<|message|>",
    other_calls=((" to=functions.NAME<|channel|>commentary json<|message|>", ""),),
    other_answers=("<|channel|>commentary<|message|>",),
    parallel=False,
    starts=("<|message|>",),
)
_LLM_JP = replace(
    _HARMONY,
    marks=("<|channel|>", "<|constrain|> json"),
    around=("", "<|end|><|start|>assistant", ""),
    other_calls=((" to=functions.NAME<|channel|>commentary <|constrain|> json<|message|>", ""),),
    parallel=True,
)
_MUSE = ToolCallFormat(
    marks=("<atem:invoke", "to=self"),
    template=_template(
        _xml_call(
            r'(?:\s*to=[\w.-]+<\|message\|>\s*<atem:function_calls>\s*)?<atem:invoke name="(?P<name>[^"<>\n]+)">',
            "</atem:invoke>",
            r'<atem:parameter name="(?P<key>[^"<>\n]+)">',
            "</atem:parameter>",
            after="<atem:invoke |</atem:function_calls>",
        ),
        ["<|start|>assistant", "<|eom|>", "<|eot|>", "<atem:function_calls>", "</atem:function_calls>"],
        reasoning_content={"open_pattern": r"\s*to=self<\|message\|>", "close": "<|eom|>", **_TEXT},
        content={
            "open_pattern": r"(?:\s*to=(?:user|commentary))?<\|message\|>",
            "close": ["<|eom|>", "<|eot|>"],
            **_TEXT,
        },
        text=_TEXT,
    ),
    call=(
        ' to=NAME<|message|><atem:function_calls>\n<atem:invoke name="NAME">\n',
        "</atem:invoke>\n</atem:function_calls>",
    ),
    around=("", "<|eom|><|start|>assistant", ""),
    parameter=('<atem:parameter name="KEY">', "</atem:parameter>\n"),
    thoughts=(" to=self<|message|>", "<|eom|>"),
    after_thoughts="<|start|>assistant",
    answer=" to=user<|message|>",
    other_answers=(" to=commentary<|message|>",),
    starts=("<|message|>", "<atem:invoke "),
)
_INKLING = ToolCallFormat(
    marks=("<|content_invoke_tool_json|>", "add_generation_prompt"),
    template=_template(
        {"open_pattern": r"[\w.-]*<\|content_invoke_tool_json\|>", "close": "<|end_message|>"},
        ["<|message_model|>"],
        ("<|content_thinking|>", "<|end_message|>"),
        content={"open": "<|content_text|>", "close": "<|end_message|>", **_TEXT},
        text=_TEXT,
    ),
    call=('NAME<|content_invoke_tool_json|>{"name":"NAME","args":', "}<|end_message|>"),
    around=("", "<|message_model|>", ""),
    thoughts=("<|content_thinking|>", "<|end_message|>"),
    after_thoughts="<|message_model|>",
    answer="<|content_text|>",
    before_calls="<|content_text|><|end_message|><|message_model|>",
    sorts_keys=True,
    starts=("<|content_invoke_tool_json|>",),
)
_INKLING_2 = replace(  # Its template has no generation prompt, so the model begins its first block itself.
    _INKLING,
    marks=("<|content_invoke_tool_json|>",),
    around=("<|message_model|>", "<|message_model|>", ""),
    thoughts=("<|message_model|><|content_thinking|>", "<|end_message|>"),
    after_thoughts="",
    answer="<|message_model|><|content_text|>",
    before_calls="",
)
_GEMMA = ToolCallFormat(
    marks=("<|tool_call>call:",),
    template=_template(
        {
            "open_pattern": r"<\|tool_call>call:(?P<name>[^{(<]+)(?=[{(<])",
            **_until(r"<tool_call\|>", r"<\|tool_call>call:"),
            "transform": _CALL,
        },
        ["<|turn>model\n", "<turn|>", "<|tool_response>", "<channel|>"],
        reasoning_content={"open": "<|channel>thought\n", "close": "<channel|>", **_TEXT},
    ),
    call=("<|tool_call>call:NAME{", "}<tool_call|>"),
    around=("", "", ""),
    parameter=("KEY:", ""),
    thoughts=("<|channel>thought\n", "<channel|>"),
    comma=",",
    more_marks=('<|"|>',),
)
_MINIMAX = ToolCallFormat(
    marks=("<minimax:tool_call>",),
    template=_template(
        _xml_call(
            r'<invoke name="(?P<name>[^"<>\n]+)">',
            "</invoke>",
            r'<parameter name="(?P<key>[^"<>\n]+)">',
            "</parameter>",
            after="<invoke |</minimax:tool_call>",
        ),
        ["<minimax:tool_call>", "</minimax:tool_call>", "</think>"],
        slipped_calls=_slipped_json("<minimax:tool_call>", "</minimax:tool_call>"),
    ),
    call=('<invoke name="NAME">\n', "</invoke>"),
    around=("<minimax:tool_call>\n", "\n", "\n</minimax:tool_call>"),
    parameter=('<parameter name="KEY">', "</parameter>\n"),
)
_MINIMAX_TAGGED = ToolCallFormat(
    marks=(MINIMAX_TAG,),
    template=_template(
        {
            "open_pattern": r'\]<\]minimax\[>\[<invoke name="(?P<name>[^"<>\n]+)">',
            "close": f"{MINIMAX_TAG}</invoke>",
            "transform": _CALL,
        },
        [f"{MINIMAX_TAG}<tool_call>", f"{MINIMAX_TAG}</tool_call>", "</mm:think>"],
        ("<mm:think>", "</mm:think>"),
    ),
    call=(f'{MINIMAX_TAG}<invoke name="NAME">', f"{MINIMAX_TAG}</invoke>"),
    around=(f"{MINIMAX_TAG}<tool_call>\n", "\n", f"\n{MINIMAX_TAG}</tool_call>"),
    parameter=(f"{MINIMAX_TAG}<KEY>", f"{MINIMAX_TAG}</KEY>"),
    nested=True,
    thoughts=("<mm:think>", "</mm:think>"),
    starts=(MINIMAX_TAG,),
)
_DEEPSEEK_MARKUP = ToolCallFormat(
    marks=("｜DSML｜",),
    template=_template(
        {
            "open_pattern": r'<｜DSML｜ ?invoke name="(?P<name>[^"<>\n]+)">',
            "close_pattern": r"</｜DSML｜ ?invoke>|(?=<｜DSML｜ ?invoke |</｜DSML｜[\w ]+calls>)(?<=parameter>\s*)",
            **_parameters(
                r'<｜DSML｜ ?parameter name="(?P<key>[^"<>\n]+)"(?: string="(?P<is_string>\w+)")?\s*>',
                "</｜DSML｜ ?parameter>",
            ),
        },
        [f"<{end}｜DSML｜{name}>" for end in ("", "/") for name in ("function_calls", "tool_calls", " calls")]
        + ["</think>"],
    ),
    call=('<｜DSML｜invoke name="NAME">\n', "</｜DSML｜invoke>"),
    around=("<｜DSML｜function_calls>\n", "\n", "\n</｜DSML｜function_calls>"),
    parameter=('<｜DSML｜parameter name="KEY" string="IS_STRING">', "</｜DSML｜parameter>\n"),
    starts=("｜DSML｜",),
)
_DEEPSEEK_V4 = replace(
    _DEEPSEEK_MARKUP,
    marks=("｜DSML｜", "tool_calls>"),
    around=("<｜DSML｜tool_calls>\n", "\n", "\n</｜DSML｜tool_calls>"),
)
_DEEPSEEK_V41 = replace(
    _DEEPSEEK_MARKUP,
    marks=("｜DSML｜", " calls>"),
    call=('<｜DSML｜ invoke name="NAME">\n', "</｜DSML｜ invoke>"),
    around=("<｜DSML｜ calls>\n", "\n", "\n</｜DSML｜ calls>"),
    parameter=('<｜DSML｜ parameter name="KEY" string="IS_STRING">', "</｜DSML｜ parameter>\n"),
)
_DEEPSEEK = ToolCallFormat(
    marks=("<｜tool▁calls▁begin｜>",),
    template=_template(
        {
            "open_pattern": r"<｜tool▁call▁begin｜>(?:function<｜tool▁sep｜>(?P<name>[^\s<]+)\s*```json"
            r"|(?!function<)(?P<name>[^<]+)<｜tool▁sep｜>)",
            **_until("<｜tool▁call▁end｜>", "<｜tool▁call▁begin｜>|<｜tool▁calls▁end｜>"),
            "transform": _CALL,
        },
        ["<｜tool▁calls▁begin｜>", "<｜tool▁calls▁end｜>", "</think>"],
    ),
    call=("<｜tool▁call▁begin｜>NAME<｜tool▁sep｜>", "<｜tool▁call▁end｜>"),
    around=("<｜tool▁calls▁begin｜>", "", "<｜tool▁calls▁end｜>"),
)
_DEEPSEEK_FENCED = ToolCallFormat(
    marks=("<｜tool▁sep｜>", "```json"),
    template=_DEEPSEEK.template,
    call=("<｜tool▁call▁begin｜>function<｜tool▁sep｜>NAME\n```json\n", "\n```<｜tool▁call▁end｜>"),
    around=("<｜tool▁calls▁begin｜>", "\n", "<｜tool▁calls▁end｜>"),
)
_MISTRAL = ToolCallFormat(
    marks=("[ARGS]",),
    template=_template(
        {"open": "[TOOL_CALLS]", "close_pattern": r"(?=\[TOOL_CALLS\])"}, ["[/THINK]"], ("[THINK]", "[/THINK]")
    ),
    call=("[TOOL_CALLS]NAME[ARGS]", ""),
    around=("", "", ""),
    thoughts=("[THINK]", "[/THINK]"),
    more_marks=("[CALL_ID]", "[ARGS]"),
    other_calls=(("[TOOL_CALLS]NAME[CALL_ID]IDENTIFIER[ARGS]", ""),),
)
_MISTRAL_LIST = replace(
    _MISTRAL,
    marks=("[TOOL_CALLS]",),
    call=_JSON_CALL,
    around=("[TOOL_CALLS] [", ", ", "]"),
    other_calls=((_JSON_CALL[0], ', "id": "IDENTIFIER"}'),),
)
_GLM = ToolCallFormat(
    marks=("<arg_key>",),
    template=_template(
        _xml_call(
            r"<tool_call>\s*(?P<name>[^\s<{\[]+)",
            "</tool_call>",
            r"<arg_key>\s*(?P<key>[^<>]*?)\s*</arg_key>\s*<arg_value>",
            "</arg_value>",
            after="<tool_call>",
        ),
        ["</think>"],
        slipped_calls=_slipped_json("<tool_call>", "</tool_call>"),
    ),
    call=("<tool_call>NAME\n", "</tool_call>"),
    parameter=("<arg_key>KEY</arg_key>\n<arg_value>", "</arg_value>\n"),
)
_GLM_DENSE = replace(
    _GLM,
    marks=("</arg_key><arg_value>",),
    call=("<tool_call>NAME", "</tool_call>"),
    around=("", "", ""),
    parameter=("<arg_key>KEY</arg_key><arg_value>", "</arg_value>"),
)
_QWEN_CODER = ToolCallFormat(
    marks=("<function=", "<parameter="),
    template=_template(
        _function_call("\n"), ["</tool_call>", "</think>"], slipped_calls=_slipped_json("<tool_call>", "</tool_call>")
    ),
    call=("<tool_call>\n<function=NAME>\n", "</function>\n</tool_call>"),
    parameter=("<parameter=KEY>\n", "\n</parameter>\n"),
)
_HERMES = ToolCallFormat(
    marks=("<tool_call>",),
    template=_template(
        _json_call("<tool_call>", "</tool_call>"),
        ["</think>"],
        slipped_calls={**_QWEN_CODER.template["fields"]["tool_calls"], "open_pattern": rf"<tool_call>\s*{_FUNCTION}"},
    ),
    slip=_QWEN_CODER,
    call=('<tool_call>\n{"name": "NAME", "arguments": ', "}\n</tool_call>"),
)
_KIMI = ToolCallFormat(
    marks=("<|tool_call_argument_begin|>",),
    template=_template(
        {
            "open_pattern": r"<\|tool_call_begin\|>\s*(?:functions\.)?(?P<name>[\w.-]+)(?::\d+)?\s*"
            r"<\|tool_call_argument_begin\|>",
            "close_pattern": r"<\|tool_call_end\|>|(?=<\|tool_call_begin\|>|<\|tool_calls_section_end\|>)",
            "transform": _CALL,
        },
        ["<|tool_calls_section_begin|>", "<|tool_calls_section_end|>", "</think>"],
        # These models occasionally call a tool in the middle of their reasoning.
        reasoning_content={
            "open": "<think>",
            "close_pattern": r"</think>|(?=<\|tool_calls_section_begin\|>|<\|tool_call_begin\|>)",
            **_TEXT,
        },
    ),
    call=("<|tool_call_begin|>functions.NAME:INDEX<|tool_call_argument_begin|>", "<|tool_call_end|>"),
    around=("<|tool_calls_section_begin|>", "", "<|tool_calls_section_end|>"),
    calls_end_thoughts=True,
)
_LFM = ToolCallFormat(
    marks=("List of tools: ",),
    template=_template({"open": "<|tool_call_start|>", "close": "<|tool_call_end|>"}, ["</think>"]),
    call=("NAME(", ")"),
    around=("<|tool_call_start|>[", ", ", "]<|tool_call_end|>"),
    parameter=("KEY=", ""),
    comma=", ",
)
_GRANITE = ToolCallFormat(
    marks=("<|tool_call|>",),
    template=_template(
        {"open": ["<|tool_call|>", "<tool_call>"], "close_pattern": r"(?=<\|tool_call\|>)"},
        ["</think>", "<response>", "</response>"],
    ),
    call=_JSON_CALL,
    around=("<|tool_call|>[", ", ", "]"),
    result_role="tool_response",
    starts=("<|tool_call|>", "<tool_call>"),
)
_GIGACHAT = ToolCallFormat(
    marks=("<|function_call|>",),
    template=_template(
        {"open": "<|function_call|>", **_until(r"<\|message_sep\|>", r"<\|function_call\|>")}, ["</think>"]
    ),
    call=_JSON_CALL,
    around=("<|function_call|>", "<|function_call|>", ""),
)
_GIGACHAT_ROLE = replace(
    _GIGACHAT,
    marks=("function call", "<|role_sep|>"),
    template=_template(
        {"open_pattern": r"(?:<\|message_sep\|>\s*)?function call<\|role_sep\|>", "close": "<|message_sep|>"},
        ["</think>"],
    ),
    around=("<|message_sep|>\n\nfunction call<|role_sep|>\n",) * 2 + ("",),
    starts=("<|role_sep|>",),
)
_COHERE = ToolCallFormat(
    marks=("<|START_ACTION|>",),
    template=_template(
        {"open": "<|START_ACTION|>", "close": "<|END_ACTION|>"},
        ["<|START_TEXT|>", "<|END_TEXT|>", "<|START_RESPONSE|>", "<|END_RESPONSE|>", "<|END_THINKING|>"],
        ("<|START_THINKING|>", "<|END_THINKING|>"),
    ),
    call=('{"tool_call_id": "INDEX", "tool_name": "NAME", "parameters": ', "}"),
    around=("<|START_ACTION|>[\n    ", ",\n    ", "\n]<|END_ACTION|>"),
    thoughts=("<|START_THINKING|>", "<|END_THINKING|>"),
)
_HUNYUAN = ToolCallFormat(
    marks=("<tool_calls>[",),
    template=_template(_json_call("<tool_calls>", "</tool_calls>"), ["</think>", "<answer>", "</answer>"]),
    call=_JSON_CALL,
    around=("<tool_calls>[", ", ", "]</tool_calls>"),
)
_MINIMAX_TEXT = replace(_HUNYUAN, marks=("<tool_calls>",), around=("<tool_calls>\n", "\n", "\n</tool_calls>"))
_OLMO = replace(
    _LFM,
    marks=("<function_calls>", "<functions>"),
    template=_template({"open": "<function_calls>", "close": "</function_calls>"}, ["</think>"]),
    around=("<function_calls>", "\n", "</function_calls>"),
)
_NEMOTRON_2 = ToolCallFormat(
    marks=("<TOOLCALL>",),
    template=_template(_json_call("<TOOLCALL>", "</TOOLCALL>"), ["</think>"]),
    call=_JSON_CALL,
    around=("<TOOLCALL>[", ", ", "]</TOOLCALL>"),
)
_SEED = replace(
    _QWEN_CODER,
    marks=("<seed:tool_call>",),
    template=_template(
        {**_QWEN_CODER.template["fields"]["tool_calls"], "open_pattern": _FUNCTION},
        ["<seed:tool_call>", "</seed:tool_call>", "</seed:think>"],
        ("<seed:think>", "</seed:think>"),
        slipped_calls=_slipped_json("<seed:tool_call>", "</seed:tool_call>"),
    ),
    call=("<function=NAME>\n", "</function>"),
    around=("<seed:tool_call>\n", "\n", "\n</seed:tool_call>"),
    thoughts=("<seed:think>", "</seed:think>"),
)
_MINICPM = ToolCallFormat(
    marks=('<function name="', '<param name="'),
    template=_template(
        _xml_call(
            r'<function name="(?P<name>[^"<>\n]+)">',
            "</function>",
            r'<param name="(?P<key>[^"<>\n]+)">',
            "</param>",
            after="<function ",
        ),
        ["</think>"],
    ),
    call=('<function name="NAME">', "</function>"),
    parameter=('<param name="KEY">', "</param>"),
)
_ERNIE = replace(
    _HERMES,
    marks=("<tool_call>", "<response>"),
    template=_template(_json_call("<tool_call>", "</tool_call>"), ["</think>", "<response>", "</response>"]),
)
_LLAMA_START = r'\{\s*(?:"type"\s*:\s*"function"\s*,\s*)?"name"\s*:\s*"[^"]+"\s*,\s*"parameters"\s*:'
_LLAMA = ToolCallFormat(
    marks=("ipython", '"parameters": '),
    template=_template(
        # Calls have no marker, so any text that looks like a call is one.
        {"open_pattern": f"(?={_LLAMA_START})"},
        ["<|python_tag|>", "<|python_start|>", "<|python_end|>", "<|eom_id|>"],
    ),
    call=('{"name": "NAME", "parameters": ', "}"),
    around=("", "; ", ""),
    marked=False,
    unmarked_start=_LLAMA_START.replace(r"\s", r"[ \t\r\n]"),
)
_LLAMA_PYTHON = replace(
    _LLAMA,
    marks=("[func_name1(",),
    template=_template(
        {"open_pattern": r"(?=\[[\w.-]+\((?:[\w.$@/-][\w .$@/:\[\]-]*\s*=|\)\s*[\],]))"},
        ["<|python_tag|>", "<|python_start|>", "<|python_end|>", "<|eom_id|>"],
    ),
    call=("NAME(", ")"),
    around=("[", ", ", "]"),
    parameter=("KEY=", ""),
    comma=", ",
    unmarked_start=r"\[[A-Za-z0-9_.-]+\(",
)
_THOUGHTS_ONLY = ToolCallFormat(marks=("</think>",), template=_template({"open": "\0"}, ["</think>"]), call=("", ""))


@cache
def _renamed_glm(prefix: str, suffix: str, *, separated: bool) -> ToolCallFormat:
    """Build the format of Hy3, Hy4 and K2 Horizon, whose tags have their own affixes. Hy3 has a tag after a name."""
    names = ("tool_call", "tool_calls", "arg_key", "arg_value", "think")
    tags = [(f"<{prefix}{name}{suffix}>", f"</{prefix}{name}{suffix}>") for name in names]
    call, calls, key, value, think = tags
    call_re, calls_re, key_re, value_re, _ = ((re.escape(begin), re.escape(end)) for begin, end in tags)
    separator = f"<tool_sep{suffix}>" if separated else ""
    opening = rf"{call_re[0]}\s*(?P<name>[^\s<]+){separator}"
    argument = rf"{key_re[0]}\s*(?P<key>[^<>]*?)\s*{key_re[1]}\s*{value_re[0]}"
    region = _xml_call(opening, call_re[1], argument, value_re[1], after=f"{call_re[0]}|{calls_re[1]}")
    return ToolCallFormat(
        marks=(),
        template=_template(region, [*calls, think[1]], think),
        call=(f"{call[0]}NAME{separator}\n", call[1]),
        around=(f"{calls[0]}\n", "\n", f"\n{calls[1]}"),
        parameter=(f"{key[0]}KEY{key[1]}\n{value[0]}", f"{value[1]}\n"),
        thoughts=think,
    )


@lru_cache(maxsize=16)
def _has_inline_values(template: str) -> bool:
    """Return whether a template with ``<parameter=`` tags puts no newlines around a value, as MiMo's and Seed's do."""
    call = {"id": "probe0001", "type": "function", "function": {"name": "probe", "arguments": {"key": "probe0002"}}}
    text = render_probe(template, {"role": "assistant", "content": "", "tool_calls": [call]})
    return text is not None and ">probe0002</parameter>" in text


def _with_inline_values(form: ToolCallFormat) -> ToolCallFormat:
    """Return a format with ``<parameter=`` tags in which everything between two tags belongs to the value."""
    fields = form.template["fields"]
    calls = {**_function_call(""), "open_pattern": fields["tool_calls"]["open_pattern"]}
    template = {**form.template, "fields": {**fields, "tool_calls": {**fields["tool_calls"], **calls}}}
    return replace(form, template=template, parameter=("<parameter=KEY>", "</parameter>\n"))


_FORMS = (
    _LLM_JP,
    _HARMONY,
    _MUSE,
    _INKLING,
    _INKLING_2,
    _GEMMA,
    _MINIMAX_TAGGED,
    _MINIMAX,
    _DEEPSEEK_V41,
    _DEEPSEEK_V4,
    _DEEPSEEK_MARKUP,
    _DEEPSEEK_FENCED,
    _DEEPSEEK,
    _MISTRAL,
    _MISTRAL_LIST,
    _GLM_DENSE,
    _GLM,
    _KIMI,
    _LFM,
    _GRANITE,
    _GIGACHAT,
    _GIGACHAT_ROLE,
    _COHERE,
    _HUNYUAN,
    _OLMO,
    _MINIMAX_TEXT,
    _NEMOTRON_2,
    _SEED,
    _MINICPM,
    _QWEN_CODER,
    _ERNIE,
    _HERMES,
    _LLAMA_PYTHON,
    _LLAMA,
    _THOUGHTS_ONLY,
)
"""The first match wins, so a format comes before any format whose markers it also contains."""


def template_of(tokenizer: Any) -> str:
    """Return a model's chat template. If it has several, they are concatenated."""
    template = tokenizer.chat_template
    return "".join(template.values()) if isinstance(template, dict) else str(template or "")


def tool_format_of(tokenizer: Any) -> ToolCallFormat | None:
    """Detect a model's output format from its chat template. Returns None if there is no match."""
    template = template_of(tokenizer)
    if "<arg_key{}>" in template or ("<tool_sep" in template and "<arg_key" in template):
        suffix = re.search(r"""(?:HYTK = ['"]|<tool_sep)(:\w+)""", template)
        return _renamed_glm("", suffix[1] if suffix else "", separated="<tool_sep" in template)
    if "<ifm|arg_key>" in template:
        return _renamed_glm("ifm|", "", separated=False)
    found = next((form for form in _FORMS if all(mark in template for mark in form.marks)), None)
    if found is None and "</think>" in tokenizer.added_tokens_encoder:
        return _THOUGHTS_ONLY
    if (found is _QWEN_CODER or found is _SEED) and _has_inline_values(template):
        return _with_inline_values(found)
    return found


def structural_tokens(tokenizer: Any, form: ToolCallFormat | None, stops: Sequence[str] = ()) -> tuple[int, ...]:
    """Return the special tokens that must stay in the decoded text because the parser or a stop string needs them.

    Other special tokens are hidden. Ordinary tokens that spell one of those are shown.
    """
    own = getattr(tokenizer, "response_template", None)
    template = own or (form.template if form else {})
    marks = json.dumps(template, ensure_ascii=False).replace("\\", "")
    texts = (marks, *(form.more_marks if form else ()))
    special = {each: token.content for each, token in tokenizer.added_tokens_decoder.items() if token.special}
    found = tuple(each for each, content in special.items() if any(content in text for text in texts))
    ends = tuple(each for each, content in special.items() if any(content in text for text in stops))
    return tuple(dict.fromkeys(found + ends)) if found else ()
