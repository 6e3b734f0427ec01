"""Removes the end tags of a call that a model repeats after it, or emits although it has begun no call."""

from __future__ import annotations

import re

from meshmoe.chat.tools.call_syntax import MINIMAX_TAG, ToolCallFormat

_TAG = re.compile(rf"(?:{re.escape(MINIMAX_TAG)})?<[^<>]+>")
_NAME = re.compile(r"<[/|]?(?P<name>[^<>|]+)")
_BEFORE_MENTION = (" ", "`", "'", '"', "(")


class StrayTagFilter:
    """Filters the content of one message as it grows.

    End tags are removed if they directly follow a call, or if only a call or the end of the output follows them. A tag
    stays if the content has opened such an element, or mentions the tag after a word or a quote.
    """

    def __init__(self, form: ToolCallFormat) -> None:
        endings = form.call[1] + form.around[2] + (form.parameter[1] if form.parameter else "")
        self._tags = [tag for tag in dict.fromkeys(_TAG.findall(endings)) if "KEY" not in tag]
        self._shown = ""
        """The content since the latest call."""
        self._held = ""
        self._follows_call = False

    def feed(self, text: str) -> str:
        """Return the content that is now certain."""
        text = self._held + text
        if self._follows_call and not self._shown.strip():
            text = text[self._end_of_tags(text, 0) :]
        starts = (found.start() for found in re.finditer(r"[<\]]", text))
        begin = next((at for at in starts if self._may_be_stray(text, at)), len(text))
        self._shown += text[:begin]
        self._held = text[begin:]
        return text[:begin]

    def finish(self, *, at_call: bool) -> str:
        """Return what is left of the held content when a call begins or the output ends."""
        rest = self._held[self._end_of_tags(self._held, 0) :]
        self._shown = ""
        self._held = ""
        self._follows_call = at_call
        return rest

    def _may_be_stray(self, text: str, at: int) -> bool:
        """Return whether the text from ``at`` on is only end tags, of which the last may be incomplete."""
        rest = text[self._end_of_tags(text, at) :].lstrip()
        if not any(tag.startswith(rest) for tag in self._tags):
            return False
        before = self._shown + text[:at]
        name = _NAME.search(text, at)
        is_complete = self._end_of_tags(text, at) > at
        is_opened = is_complete and name is not None and f"<{name['name']}" in before
        return not is_opened and not (before.strip() and before.endswith(_BEFORE_MENTION))

    def _end_of_tags(self, text: str, at: int) -> int:
        """Return where a run of end tags and whitespace that begins at ``at`` ends, after its last tag."""
        rest = text[at:].lstrip()
        while tag := next((tag for tag in self._tags if rest.startswith(tag)), None):
            at = len(text) - len(rest) + len(tag)
            rest = text[at:].lstrip()
        return at
