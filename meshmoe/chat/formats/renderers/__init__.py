"""Jinja templates that write the prompts of Ollama's built-in renderers, which it prefers to a file's own template.

Gemma 4's renderer follows the published template, so `meshmoe.chat.formats` already has its format.
"""

from __future__ import annotations

from importlib import resources
from typing import NamedTuple

from meshmoe.chat.formats.go_expressions import value_macros


class _Renderer(NamedTuple):
    """A renderer's templates, whether its model reasons, and how it writes JSON (see `value_macros`)."""

    files: tuple[str, ...]
    can_think: bool = False
    is_spaced: bool = True
    escapes: bool = True


_RENDERERS = {
    "glm-4.7": _Renderer(("glm-4.7",)),
    "lfm2": _Renderer(("lfm2",), escapes=False),
    "lfm2-thinking": _Renderer(("lfm2",), can_think=True, escapes=False),
    "qwen3-coder": _Renderer(("qwen_xml", "qwen3-coder"), is_spaced=False),
    "qwen3-vl-instruct": _Renderer(("qwen3-vl",)),
    "qwen3-vl-thinking": _Renderer(("qwen3-vl",), can_think=True),
    "qwen3.5": _Renderer(("qwen_xml", "qwen3.5")),
    "qwen3.8": _Renderer(("qwen_xml", "qwen3.8", "qwen3.5")),
}


def renderer_template(name: str) -> str | None:
    """Return the template for one of Ollama's renderers, or None if there is none."""
    renderer = _RENDERERS.get(name)
    if renderer is None:
        return None
    files = [resources.files(__name__).joinpath(f"{file}.jinja") for file in renderer.files]
    macros = value_macros(is_spaced=renderer.is_spaced, escapes=renderer.escapes, is_template=False)
    body = "".join(file.read_text(encoding="utf-8") for file in files)
    return f"{macros}{{%- set can_think = {renderer.can_think} -%}}{body}"
