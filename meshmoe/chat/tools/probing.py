"""Finds out what a chat template does by rendering small chats. A template is a program, so its text misleads."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from transformers.utils.chat_template_utils import _compile_jinja_template


def render_probe(template: str, *later: dict[str, Any], **variables: Any) -> str | None:
    """Render a user's message and then the ``later`` messages. Returns None if the template rejects them."""
    # The clock stands still, so that two results differ only by their arguments.
    context = {"bos_token": "", "eos_token": "", "strftime_now": lambda _: "", "add_generation_prompt": not later}
    for content in ("?", [{"type": "text", "text": "?"}]):
        for tools in (None, list[Any]()):
            messages = [{"role": "user", "content": content}, *later]
            with suppress(Exception):  # a template may raise anything
                return str(
                    _compile_jinja_template(template).render(context, messages=messages, tools=tools, **variables)
                )
    return None
