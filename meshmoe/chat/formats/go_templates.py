"""Translates Ollama's Go templates to Jinja. `meshmoe.chat.formats.go_expressions` does their expressions.

Ollama first merges consecutive messages of one role. A template that uses ``.Messages`` then runs once. Any other
writes one exchange from ``.System``, ``.Prompt`` and ``.Response``: Ollama repeats it for each exchange, and cuts the
last one after its response. Ollama loses a user's message whose response is empty; the translation keeps it.
"""

from __future__ import annotations

import re
from collections import ChainMap
from itertools import accumulate, count
from typing import NamedTuple

from meshmoe.chat.formats.go_expressions import (
    FIELDS_OF_RESULT,
    Expression,
    Scope,
    literal,
    loop_over,
    value_macros,
    written,
)
from meshmoe.core.nesting import NestingError

_STRING = r'"(?:[^"\\]|\\.)*"|`[^`]*`'
_ACTION = re.compile(
    r"(?:\s*\{\{-\s|\{\{)(?:/\*.*?\*/)?" + f'((?:{_STRING}|[^"`])*?)' + r"(?:\s-\}\}\s*|\}\})", re.DOTALL | re.ASCII
)
"""An action, with the whitespace that it trims. The group has its words, and is empty for a comment."""

_WORD = re.compile(rf'{_STRING}|:=|[(),=|]|[^\s(),=:|"`]+|\S')

_BLOCK_STEPS = {"if": 1, "with": 1, "range": 1, "end": -1}
_DEPTH_MAX = 32
"""It is lower than the limit for JSON, because Jinja's parser takes a dozen frames for each level."""

_ROOT = {
    "System": Expression("system", "text"),
    "Prompt": Expression("prompt", "text"),
    "Response": Expression("response", "text"),
    "Messages": Expression("listed", "messages"),
    "Suffix": literal(""),
    "Tools": Expression("[]", "tool_list"),
    "First": Expression("false"),
    "IsThinkSet": Expression("(enable_thinking is defined)"),
    "Think": Expression("(enable_thinking is true)"),
    "ThinkLevel": Expression("(reasoning_effort | default('medium') if enable_thinking is not false else '')", "text"),
}
"""The fields that a template gets. Ollama no longer sets ``.First``, but old Modelfiles test it.

A request with a suffix never uses the template, and only a template with ``.Messages`` gets the tools.
"""

_OF_THINKING_MODEL = {"IsThinkSet": Expression("true"), "Think": Expression("(enable_thinking is not false)")}
"""If a template shows ``.Thinking``, Ollama turns reasoning on unless the request turns it off."""

_MERGE = """\
{%- set chat = namespace(merged=[]) -%}
{%- for message in messages -%}
    {%- set last = chat.merged[-1] if chat.merged else {'role': ''} -%}
    {%- if message.role == last.role and message.role in ('system', 'user', 'assistant') and not message.tool_calls -%}
        {%- set chat.merged = chat.merged[:-1] + [dict(last, content=last.content ~ '\\n\\n' ~ message.content)] -%}
    {%- else -%}
        {%- set chat.merged = chat.merged + [message] -%}
    {%- endif -%}
{%- endfor -%}
{%- set messages = chat.merged -%}
{%- set system = messages | selectattr('role', 'eq', 'system') | map(attribute='content') | join('\\n\\n') -%}"""

RESULTS_FROM_USER = """\
{%- set chat = namespace(relabeled=[]) -%}
{%- for message in messages -%}
    {%- set chat.relabeled = chat.relabeled + [dict(message, role='user') if message.role == 'tool' else message] -%}
{%- endfor -%}
{%- set messages = chat.relabeled -%}"""
"""Statements that turn tool results into user messages, for a template that would drop them."""

_WITHOUT_OLD_REASONING = """\
{%- set chat = namespace(cleaned=[], has_question=false) -%}
{%- for message in messages | reverse -%}
    {%- set chat.has_question = chat.has_question or message.role == 'user' -%}
    {%- if chat.has_question and message.role == 'assistant' and message.content.lstrip().startswith('<think>') -%}
        {%- set message = dict(message, content=message.content.partition('</think>')[2].lstrip()) -%}
    {%- endif -%}
    {%- set chat.cleaned = [message] + chat.cleaned -%}
{%- endfor -%}
{%- set messages = chat.cleaned -%}"""
"""Ollama removes the reasoning that a client has left in the text of earlier answers."""

_SYSTEM_FIRST = """\
{%- set others = messages | rejectattr('role', 'eq', 'system') | list -%}
{%- set messages = [{'role': 'system', 'content': system}] + others if system else messages -%}"""

# Many templates open the model's turn after what they count as the last message. One more item prevents that.
_WHOLE_CHAT = """\
{%- set listed = messages if add_generation_prompt else messages + [{}] -%}
{%- set prompt, response = '', '' -%}"""

_EXCHANGES = """\
{%- set next = namespace(system='', prompt='', response='') -%}
{%- for message in messages if message.role in ('system', 'user', 'assistant') -%}
    {%- if (next.prompt or next.response) and message.role != 'assistant' -%}
        {{- exchange(next.system, next.prompt, next.response) -}}
        {%- set next.system = '' -%}
        {%- set next.prompt = '' -%}
        {%- set next.response = '' -%}
    {%- endif -%}
    {%- if message.role == 'system' -%}
        {%- set next.system = message.content -%}
    {%- elif message.role == 'user' -%}
        {%- set next.prompt = message.content -%}
    {%- else -%}
        {%- set next.response = message.content -%}
    {%- endif -%}
{%- endfor -%}
{%- set write = exchange if next.response and not add_generation_prompt else opening -%}
{{- write(next.system, next.prompt, next.response) -}}"""


def jinja_of(template: str) -> str | None:
    """Return the Jinja form of a Go template, or None if it is invalid or uses something that is not translated."""
    pieces = _ACTION.split(template)
    fields = fields_in(template)
    if any("{{" in text for text in pieces[::2]):
        return None
    if not fields & {"Messages", "Response"}:
        pieces += [".Response", ""]
    root = _ROOT | (_OF_THINKING_MODEL if "Thinking" in fields else {})
    if "Messages" in fields:
        root["Tools"] = Expression("(tools or [])", "tool_list")
    translator = _Translator(root)
    try:
        check_nesting(template)
        for at, piece in enumerate(pieces):
            if at % 2 == 1:
                translator.act(_words_of(piece))
            elif piece:
                translator.write(literal(piece))
        body = translator.whole_chat() if "Messages" in fields else translator.exchanges()
    except (LookupError, ValueError):
        return None
    cleaning = _WITHOUT_OLD_REASONING * ("</think>" in template)
    return value_macros() * ("go_" in body) + cleaning + _MERGE + "{% set go = namespace() %}" + body


def check_nesting(template: str) -> None:
    """Raise `NestingError` if a Go template's blocks and parentheses together are nested too deeply."""
    blocks = 0
    for action in _ACTION.split(template)[1::2]:
        words = _WORD.findall(action)
        blocks += _BLOCK_STEPS.get(words[0], 0) if words else 0
        parentheses = accumulate(((word == "(") - (word == ")") for word in words), initial=0)
        if blocks + max(parentheses) > _DEPTH_MAX:
            raise NestingError(_DEPTH_MAX)


def fields_in(template: str) -> set[str]:
    """Return the names of the fields that a Go template uses, such as ``Tools``."""
    words = re.sub(_STRING, "", " ".join(_ACTION.split(template)[1::2]))
    return set(re.findall(r"\.(\w+)", words))


def _words_of(action: str) -> list[str]:
    words = []
    for word in _WORD.finditer(action):
        follows_result = word[0].startswith(".") and action[: word.start()].endswith(")")
        words.append(FIELDS_OF_RESULT + word[0][1:] if follows_result else word[0])
    return words


def arrangement_of(template: str) -> str:
    """Return Jinja statements that arrange ``messages`` for another template as Ollama does for this Go template."""
    return _MERGE + _SYSTEM_FIRST * (".System" in template)


class _Block(NamedTuple):
    """An open block: its Jinja statement (``if``, ``else`` or ``for``), and for a loop what it runs over."""

    statement: str
    collection: Expression | None = None

    @property
    def end(self) -> str:
        return "{% endfor %}" if self.statement == "for" else "{% endif %}"


class _Translator:
    """Collects the Jinja statements for a template's pieces. Raises `LookupError` or `ValueError` if it cannot."""

    def __init__(self, root: dict[str, Expression]) -> None:
        self._root = root
        self._statements: list[str] = []
        self._blocks: list[_Block] = []
        self._variables = ChainMap[str, Expression]()
        self._numbers = count()
        self._opening: list[str] = []
        """The statements up to the first ``.Response``."""
        self._loops_end = 0

    def write(self, expression: Expression) -> None:
        """Add a statement that writes a value."""
        self._statements.append(f"{{{{ {written(expression)} }}}}")
        if expression.code == "response" and not self._opening:
            self._opening = [*self._statements, *(block.end for block in reversed(self._blocks))]

    def act(self, words: list[str]) -> None:
        """Add the statements for the words between ``{{`` and ``}}``."""
        match words:
            case []:
                pass
            case ["if" | "with" as keyword, *rest]:
                self._variables = self._variables.new_child()
                self._blocks.append(_Block("if"))
                self._branch("if", keyword, rest)
            case ["else", "if" | "with" as keyword, *rest] if self._blocks[-1].statement == "if":
                self._variables.maps[0].clear()
                self._branch("elif", keyword, rest)
            case ["else"] if self._blocks[-1].statement != "else":
                self._otherwise()
            case ["range", *rest]:
                self._loop(rest)
            case ["continue" | "break" as jump] if any(block.statement == "for" for block in self._blocks):
                self._tag(jump)
            case ["end"]:
                self._variables = self._variables.parents
                self._close()
            case [name, ":=", *rest]:
                self._declare(name, self._value(rest))
            case [name, "=", *rest]:
                self._assign(name, self._value(rest))
            case _:
                self.write(self._value(words))

    def whole_chat(self) -> str:
        """Return a template with ``.Messages``. What follows its last loop over them is the generation prompt."""
        if self._blocks or not self._loops_end:
            raise ValueError("a block is open, or there is no loop")
        ending = [
            f"{{% if add_generation_prompt %}}{statement}{{% endif %}}" if statement.startswith("{{") else statement
            for statement in self._statements[self._loops_end :]
        ]
        return "".join([_WHOLE_CHAT, *self._statements[: self._loops_end], *ending])

    def exchanges(self) -> str:
        """Return a template that writes one exchange at a time."""
        if self._blocks or not self._opening:
            raise ValueError("a block is open, or the response is not written")
        return _macro("exchange", self._statements) + _macro("opening", self._opening) + _EXCHANGES

    def _tag(self, statement: str) -> None:
        self._statements.append(f"{{% {statement} %}}")

    def _branch(self, statement: str, keyword: str, words: list[str]) -> None:
        names, condition = self._with_names(words)
        self._tag(f"{statement} {condition.code}")
        if keyword == "with":
            names.append(".")
        for name in names:
            self._declare(name, condition)

    def _otherwise(self) -> None:
        """Begin an ``else``. That of a Jinja loop would also run if every iteration has jumped."""
        self._variables.maps[0].clear()
        if (collection := self._blocks[-1].collection) is None:
            self._blocks.pop()
            self._tag("else")
        else:
            self._close()
            self._tag(f"if not {collection.code}")
        self._blocks.append(_Block("else"))

    def _loop(self, words: list[str]) -> None:
        names, collection = self._with_names(words)
        statement, key, item = loop_over(collection, f"item{next(self._numbers)}")
        self._tag(statement)
        self._blocks.append(_Block("for", collection))
        self._variables = self._variables.new_child({".": item})
        for name, value in zip(reversed(names), (item, key), strict=False):
            self._declare(name, value)

    def _close(self) -> None:
        block = self._blocks.pop()
        self._statements.append(block.end)
        if block.collection is not None and block.collection.kind == "messages":
            self._loops_end = len(self._statements)

    def _with_names(self, words: list[str]) -> tuple[list[str], Expression]:
        """Split a pipeline into the variables that it declares, and its value."""
        match words:
            case [first, ",", second, ":=", *rest]:
                return [first, second], self._value(rest)
            case [name, ":=", *rest]:
                return [name], self._value(rest)
        return [], self._value(words)

    def _declare(self, name: str, value: Expression) -> None:
        """Create a variable. It lives in a namespace, because Jinja's own forget what a loop assigns to them."""
        self._variables[name] = Expression(f"go.v{next(self._numbers)}", value.kind)
        self._tag(f"set {self._variables[name].code} = {value.code}")

    def _assign(self, name: str, value: Expression) -> None:
        variable = self._variables[name]
        if variable.kind not in (value.kind, "text", "value"):
            raise ValueError("a variable changes its type")
        self._tag(f"set {variable.code} = {written(value) if variable.kind == 'text' else value.code}")

    def _value(self, words: list[str]) -> Expression:
        return Scope(self._root, self._variables).translate(words)


def _macro(name: str, statements: list[str]) -> str:
    return f"{{% macro {name}(system, prompt, response) %}}{''.join(statements)}{{% endmacro %}}"
