"""Translates OpenAI's reasoning effort levels into the variables of a chat template.

Templates have on/off switches, levels, or both, under their own names, and some print whatever level they are given.
A level that the model was not trained on is therefore mapped to the nearest one that its template handles.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from jinja2 import nodes
from transformers.utils.chat_template_utils import _compile_jinja_template, _get_template_variables

ON = "on"
"""The effort for a request that turns reasoning on without choosing a level."""

_LEVELS = ("none", "minimal", "low", "medium", "high", "xhigh", "max")
_USUAL = frozenset(("low", "medium", "high"))
_OFF = ("none", "no_think")
"""Names that templates use for the level without reasoning."""

_SWITCHES: dict[str, tuple[Any, Any]] = {
    "enable_thinking": (True, False),
    "thinking": (True, False),
    "thinking_mode": ("enabled", "disabled"),
    "thinking_option": ("on", "off"),
    "thinking_budget": (-1, 0),
}
"""Template variables that switch reasoning, with their values for on and off."""

_LEVEL_NAMES = ("reasoning_effort", "thinking_effort", "reasoning_strength")


def reasoning_variables(template: str, effort: str) -> dict[str, Any]:
    """Return the template variables for a reasoning effort, which is one of OpenAI's levels or `ON`."""
    try:
        names = _get_template_variables(template)
    except Exception:  # a broken template is reported when it is applied
        return {}
    off = effort in ("none", "minimal")
    found = {name: values[off] for name, values in _SWITCHES.items() if name in names}
    for name in _LEVEL_NAMES:
        if name in names and (level := _nearest(_known_levels(template, name), effort, switched=bool(found))):
            found[name] = level
    return found


def _nearest(known: frozenset[str], effort: str, *, switched: bool) -> str | None:
    """Return the level to pass, or None if the template's default applies or a switch already covers it."""
    off = next((name for name in _OFF if name in known), None)
    if effort not in _LEVELS:
        return "high" if off and "high" in known and not switched else None
    if effort == "none" and (off or switched):
        return off
    at = _LEVELS.index(effort)
    places = {_LEVELS.index("none" if name == off else name): name for name in known if name in (*_LEVELS, off)}
    return places[min(places, key=lambda place: (abs(place - at), -place))] if places else effort


@lru_cache(maxsize=16)
def _known_levels(template: str, name: str) -> frozenset[str]:
    """Return the levels that a template compares or looks up, plus the usual ones unless it rejects other levels."""
    tree = _compile_jinja_template(template).environment.parse(template)
    keys = (pair.key.value for pair in tree.find_all(nodes.Pair) if isinstance(pair.key, nodes.Const))
    found: set[str] = {key for key in keys if key in _LEVELS}
    for compared in tree.find_all(nodes.Compare):
        sides = [compared.expr, *compared.expr.find_all(nodes.Name)]
        if not any(isinstance(each, nodes.Name) and each.name == name for each in sides):
            continue
        for operand in compared.ops:
            values = [operand.expr, *operand.expr.find_all(nodes.Const)]
            levels = {each.value for each in values if isinstance(each, nodes.Const) and isinstance(each.value, str)}
            if operand.op == "notin":
                return frozenset(levels)
            found |= levels
    return _USUAL | found
