"""Translates OpenAI's reasoning effort levels into the variables of a chat template.

Templates have on/off switches, levels, or both, under their own names, and some print whatever level they are given.
A level that the model was not trained on is therefore mapped to the nearest one that its template handles.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Any

from transformers.utils.chat_template_utils import _get_template_variables

from meshmoe.chat.errors import wrong
from meshmoe.chat.tools.probing import render_probe

ON = "on"
"""The effort for a request that turns reasoning on without choosing a level."""

_LEVELS = ("none", "minimal", "low", "medium", "high", "xhigh", "max")
_USUAL = frozenset(("low", "medium", "high"))
_OFF = ("none", "no_think")
"""Names that templates use for the level without reasoning."""

_MADE_UP = "probelevel"

_SWITCHES: dict[str, tuple[Any, Any]] = {
    "enable_thinking": (True, False),
    "thinking": (True, False),
    "thinking_mode": ("enabled", "disabled"),
    "thinking_option": ("on", "off"),
    "thinking_budget": (-1, 0),
}
"""Template variables that switch reasoning, with their values for on and off."""

_LEVEL_NAMES = ("reasoning_effort", "thinking_effort", "reasoning_strength")

_SPELLINGS = {
    "none": "off no false 0 disable disabled nothink nothinking",
    ON: "on yes true 1 enable enabled auto adaptive dynamic",
    "minimal": "min minimum",
    "medium": "med",
    "xhigh": "extrahigh veryhigh",
    "max": "maximum",
}
_EFFORTS = {level: level for level in _LEVELS} | {
    word: effort for effort, words in _SPELLINGS.items() for word in words.split()
}


def effort_of(value: str | bool | None, field: str) -> str | None:
    """Return the level or `ON` that a request's field means, or None for the model's default.

    Raises:
        RequestError: The value is neither a level nor a switch.
    """
    word = re.sub(r"[\s_-]", "", str(value).lower())
    if value is None or word in ("", "default"):
        return None
    if word not in _EFFORTS:
        raise wrong(field, f"{str(value)[:40]!r} is not understood: send one of {', '.join(_LEVELS)}")
    return _EFFORTS[word]


def switches_in(variables: dict[str, Any]) -> dict[str, bool]:
    """Return the template variables from a request that switch reasoning. A template would take "false" for true."""
    given = {name: variables.get(name) for name in ("enable_thinking", "thinking")}
    efforts = {name: _EFFORTS.get(str(value).lower()) for name, value in given.items() if value is not None}
    return {name: effort == ON for name, effort in efforts.items() if effort in (ON, "none")}


def sets_reasoning(variables: dict[str, Any]) -> bool:
    """Return whether a request's template variables switch reasoning or choose its level."""
    return any(variables.get(name) is not None for name in (*_SWITCHES, *_LEVEL_NAMES))


def reasoning_variables(template: str, effort: str) -> dict[str, Any]:
    """Return the template variables for a reasoning effort, which is one of OpenAI's levels or `ON`."""
    try:
        names = _get_template_variables(template)
    except Exception:  # a broken template is reported when it is applied
        return {}
    off = effort in ("none", "minimal")
    found = {name: values[off] for name, values in _SWITCHES.items() if name in names}
    if off and found:  # Qwen4's template refuses a level while its switch is off
        effort = "none"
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
    """Return the levels that a template handles, by comparing its output for each with that for a made-up level."""
    names = _get_template_variables(template)
    switches = {switch: on for switch, (on, _) in _SWITCHES.items() if switch in names}

    def render(level: str | None) -> str | None:
        text = render_probe(template, **switches, **({} if level is None else {name: level}))
        return None if text is None else text.lower()

    accepted = {level: text for level in (*_LEVELS, *_OFF) if (text := render(level)) is not None}
    fallback = render(_MADE_UP)
    if fallback is None:
        return frozenset(accepted) or _USUAL
    special = {level for level, text in accepted.items() if text != fallback.replace(_MADE_UP, level)}
    if _MADE_UP in fallback:  # It prints any level, so only its default says more about the model.
        default = render(None)
        return _USUAL | special | {level for level, text in accepted.items() if text == default}
    # All other levels have one effect. If the output or the source names the level that they stand for, the rest are
    # unknown.
    named = {
        level
        for level in accepted.keys() - special
        if any(_mentions(fallback, level) > _mentions(accepted[other], level) for other in special)
    }
    quoted = {level for level in accepted.keys() - special - set(_OFF) if re.search(f"['\"]{level}['\"]", template)}
    return frozenset(special | (named or quoted or _USUAL))


def _mentions(text: str, level: str) -> int:
    return len(re.findall(rf"\b{level}\b", text))
