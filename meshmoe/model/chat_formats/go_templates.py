"""Translates the simple kind of Ollama's Go templates to Jinja.

Such a template writes one exchange from ``.System``, ``.Prompt`` and ``.Response``. Ollama repeats it for each
exchange, and cuts the last one where the response would begin.
"""

from __future__ import annotations

import json
import re

_ACTION = re.compile(r"(?:\s*\{\{-\s|\{\{)\s*(.*?)\s*(?:\s-\}\}\s*|\}\})", re.DOTALL)
_FIELDS = {".System": "system", ".Prompt": "prompt", ".Response": "response"}

_EXCHANGES = """\
{%- set next = namespace(system='', prompt='') -%}
{%- for message in messages -%}
    {%- if message.role == 'assistant' -%}
        {{- exchange(next.system, next.prompt, message.content) -}}
        {%- set next.system = '' -%}
        {%- set next.prompt = '' -%}
    {%- elif message.role == 'system' -%}
        {%- set next.system = next.system ~ ('\\n\\n' if next.system else '') ~ message.content -%}
    {%- else -%}
        {%- set next.prompt = next.prompt ~ ('\\n\\n' if next.prompt else '') ~ message.content -%}
    {%- endif -%}
{%- endfor -%}
{%- if next.system or next.prompt or add_generation_prompt -%}
    {{- opening(next.system, next.prompt, '') -}}
{%- endif -%}"""


def jinja_of(template: str) -> str | None:
    """Return the Jinja form of a Go template, or None if it uses more than those fields and conditions on them."""
    statements: list[str] = []
    opening: list[str] | None = None
    depth = 0
    pieces = _ACTION.split(template)
    if ".Response" not in pieces[1::2]:
        pieces += [".Response", ""]
    for at, piece in enumerate(pieces):
        keyword, _, condition = piece.partition(" ")
        if at % 2 == 0:
            statements.append(f"{{{{ {json.dumps(piece, ensure_ascii=False)} }}}}")
        elif piece in _FIELDS:
            if piece == ".Response" and opening is None:
                opening = [*statements, "{% endif %}" * depth]
            statements.append(f"{{{{ {_FIELDS[piece]} }}}}")
        elif keyword == "if" and condition.strip() in _FIELDS:
            statements.append(f"{{% if {_FIELDS[condition.strip()]} %}}")
            depth += 1
        elif piece == "else" and depth:
            statements.append("{% else %}")
        elif piece == "end" and depth:
            statements.append("{% endif %}")
            depth -= 1
        else:
            return None
    if depth or opening is None:
        return None
    return _macro("exchange", statements) + _macro("opening", opening) + _EXCHANGES


def _macro(name: str, statements: list[str]) -> str:
    return f"{{% macro {name}(system, prompt, response) %}}{''.join(statements)}{{% endmacro %}}"
