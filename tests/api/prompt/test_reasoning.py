"""Levels of reasoning in the words of chat templates, whose own lines are used."""

from __future__ import annotations

from typing import Any

import pytest

from meshmoe.chat.reasoning import ON, reasoning_variables

TEMPLATES = {
    "gpt-oss": "{% if reasoning_effort is not defined %}{% set reasoning_effort = 'medium' %}{% endif %}"
    "{{ 'Reasoning: ' + reasoning_effort }}",
    "deepseek-v4": "{% if thinking and reasoning_effort is defined and reasoning_effort == 'max' %}Most.{% endif %}",
    "minimax-m3": "{% if thinking_mode is defined and thinking_mode == 'disabled' %}</mm:think>{% endif %}",
    "hy3": "{% if not reasoning_effort is defined %}{% set reasoning_effort = 'no_think' %}"
    "{% elif reasoning_effort not in ['high', 'low', 'no_think'] %}{{ raise_exception('no') }}{% endif %}",
    "qwen3": "{% if enable_thinking is defined and enable_thinking is false %}<think>\n\n</think>{% endif %}",
    "qwen3.8": "{% if enable_thinking is undefined or enable_thinking %}"
    "{% set level = reasoning_effort | default('xhigh') %}"
    "{% if level not in ('xhigh', 'medium', 'low') %}{{ raise_exception('no') }}{% endif %}{{ level }}{% endif %}",
    "falls back": "{% set level = 'high' if reasoning_effort == 'high' else 'max' %}Effort: {{ level | capitalize }}",
    "glm-5.3": "{% set level = reasoning_effort if reasoning_effort in ['low', 'high'] else 'max' %}"
    "{{ ['low', 'high', 'max'].index(level) }}",
    "prints any": "Effort: {{ reasoning_effort | default('xhigh') | upper }}",
    "in a macro": "{% macro say(e) %}{{ 'Most.' if e == 'max' }}{% endmacro %}{{ say(reasoning_effort) }}",
    "qwen2": "{{ messages[0].thinking }}",
}


@pytest.mark.parametrize(
    ("name", "effort", "told"),
    [
        ("gpt-oss", "none", {"reasoning_effort": "low"}),
        ("gpt-oss", "xhigh", {"reasoning_effort": "high"}),
        ("gpt-oss", ON, {}),
        ("deepseek-v4", "max", {"thinking": True, "reasoning_effort": "max"}),
        ("deepseek-v4", "none", {"thinking": False}),
        ("deepseek-v4", ON, {"thinking": True}),
        ("minimax-m3", "none", {"thinking_mode": "disabled"}),
        ("minimax-m3", "high", {"thinking_mode": "enabled"}),
        ("hy3", "none", {"reasoning_effort": "no_think"}),
        ("hy3", "medium", {"reasoning_effort": "high"}),
        ("hy3", ON, {"reasoning_effort": "high"}),
        ("qwen3", "minimal", {"enable_thinking": False}),
        ("qwen3", "max", {"enable_thinking": True}),
        ("qwen3.8", "high", {"enable_thinking": True, "reasoning_effort": "xhigh"}),
        ("qwen3.8", "xhigh", {"enable_thinking": True, "reasoning_effort": "xhigh"}),
        ("qwen3.8", "medium", {"enable_thinking": True, "reasoning_effort": "medium"}),
        ("qwen3.8", "none", {"enable_thinking": False}),
        ("falls back", "low", {"reasoning_effort": "high"}),
        ("falls back", "max", {"reasoning_effort": "max"}),
        ("glm-5.3", "medium", {"reasoning_effort": "high"}),
        ("glm-5.3", "max", {"reasoning_effort": "max"}),
        ("prints any", "max", {"reasoning_effort": "xhigh"}),
        ("in a macro", "max", {"reasoning_effort": "max"}),
        ("qwen2", "high", {}),
    ],
)
def test_levels(name: str, effort: str, told: dict[str, Any]) -> None:
    assert reasoning_variables(TEMPLATES[name], effort) == told


def test_no_level_goes_with_a_switch_that_is_off():
    template = "{% if enable_thinking %}Effort: {{ reasoning_effort }}{% endif %}"
    assert reasoning_variables(template, "minimal") == {"enable_thinking": False}
