"""Gives a chat template a clock that stands at midnight of a given day.

transformers' ``strftime_now`` has the machine's local time. Every node must make the same prompt of a request, and a
time of day would defeat prefix caching. Templates can receive only plain data, so a macro replaces that function.
"""

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta
from typing import Any

from meshmoe.chat.formats.go_expressions import YESTERDAY
from meshmoe.chat.origin import response_origin

_CLOCK = (
    "{% macro strftime_now(format) %}{% for part in format.split('%%') %}"
    "{% set now = namespace(text=part) %}"
    "{% for code, value in meshmoe_clock.items() %}{% set now.text = now.text.replace(code, value) %}{% endfor %}"
    "{{ now.text }}{{ '' if loop.last else '%' }}{% endfor %}{% endmacro %}\n"
)
_CODES = "aAbBcCdDeFgGhHIjmMnprRStTuUVwWxXyYzZf"


def clock_options(template: str, day: date | None) -> dict[str, Any]:
    """Return the arguments of ``apply_chat_template`` that render a template on ``day``, by default today in UTC."""
    day = day or datetime.fromtimestamp(response_origin().unix_s, UTC).date()
    midnight = datetime(day.year, day.month, day.day, tzinfo=UTC)
    values = {f"%{code}": midnight.strftime(f"%{code}") for code in _CODES}
    values |= {f"%-{code}": values[f"%{code}"].lstrip("0 ") or "0" for code in "deHIjmMSy"}
    values[YESTERDAY] = (max(day, date.min + timedelta(days=1)) - timedelta(days=1)).isoformat()
    return {"chat_template": _CLOCK + template, "meshmoe_clock": values}
