"""Prints a streamed response, and the notes around it."""

from __future__ import annotations

import os
import re
import shutil
import sys
import time
from collections.abc import Iterator
from typing import Any

import click
import msgspec

from meshmoe.cli.advice import addressed
from meshmoe.cli.chat.wrapping import WordWrapper
from meshmoe.core.system import system
from meshmoe.core.units import format_size


def is_dumb_terminal() -> bool:
    """Return whether the terminal lacks cursor movement and colors, as the shell of Emacs does."""
    return os.environ.get("TERM", "").lower() in ("dumb", "unknown")


def _has_escape_codes(descriptor: int) -> bool:
    return not is_dumb_terminal() and system.enable_escape_codes(descriptor)


def hint(text: str) -> None:
    """Print a dim line on standard error."""
    click.secho(addressed(text), dim=True, err=True, color=None if _has_escape_codes(2) else False)


def warn(text: str) -> None:
    """Print a yellow line on standard error."""
    click.secho(addressed(text), fg="yellow", err=True, color=None if _has_escape_codes(2) else False)


class Output:
    """Collects one streamed response. It prints the text as it arrives if ``show``, and otherwise JSON at the end.

    On a terminal, lines break between words if it ``wraps``, and statistics follow unless it ``is_quiet``.
    """

    def __init__(self, *, show: bool, wraps: bool = True, is_quiet: bool = False) -> None:
        self._show = show
        self._terminal = sys.stdout.isatty()
        self._styled = _has_escape_codes(1)
        self._wrapper = WordWrapper(0) if wraps and self._terminal else None
        self._is_quiet = is_quiet
        self._is_mid_line = False
        self._model = ""
        self._text: list[str] = []
        self._reasoning: list[str] = []
        self._token_ids: list[int] = []
        self._finish_reason: str | None = None
        self._report: dict[str, Any] = {}
        self._progress_shown = False

    @property
    def text(self) -> str:
        """The text generated so far, without reasoning."""
        return "".join(self._text)

    def has_filled_context(self, max_tokens: int | None) -> bool:
        """Return whether the response ended at a limit, and that was not the ``max_tokens`` of its request."""
        return self._finish_reason == "length" and self._report.get("completion_tokens") != max_tokens

    def consume(self, events: Iterator[dict[str, Any]]) -> None:
        """Read the chunks of a completion or chat completion, then print the statistics."""
        started_s = time.perf_counter()
        try:
            for event in events:
                self._add(event)
        except BaseException:
            if self._terminal:  # so that the error does not read as a part of the reply
                self._end_line()
            raise
        finally:
            self._show_progress("")
        if not self._show:
            click.echo(msgspec.json.encode(self._summary(time.perf_counter() - started_s)).decode())
        else:
            self._end()

    def _add(self, event: dict[str, Any]) -> None:
        self._model = event["model"]
        self._report = event.get("meshmoe", self._report)
        progress = event.get("prompt_progress")
        self._show_progress(
            f"reading the prompt: {progress['processed']:,} of {progress['total']:,} tokens" if progress else ""
        )
        for choice in event["choices"]:
            delta = choice.get("delta", choice)
            self._token_ids += choice.get("meshmoe", {}).get("token_ids", ())
            self._finish_reason = choice["finish_reason"]
            if reasoning := delta.get("reasoning_content"):
                self._reasoning.append(reasoning)
                if self._terminal:  # a pipe gets only the answer
                    self._print(reasoning)
            if text := delta.get("text") or delta.get("content"):
                if self._reasoning and not self._text and self._terminal:
                    self._print("\n\n")
                self._text.append(text)
                self._print(text)

    def _print(self, text: str) -> None:
        if self._terminal:
            text = sanitized(text)
        if self._wrapper is not None:
            self._wrapper.width = shutil.get_terminal_size().columns
            text = self._wrapper.feed(text)
        self._write(text)

    def _write(self, text: str) -> None:
        if not self._show or not text:
            return
        self._is_mid_line = not text.endswith("\n")
        is_reasoning = bool(self._reasoning) and not self._text
        if is_reasoning and self._terminal and self._styled and (words := text.rstrip("\n")):
            text = click.style(words, dim=True) + text[len(words) :]
        sys.stdout.write(text)
        sys.stdout.flush()

    def _end_line(self) -> None:
        """Print the word that is held back, and end the line unless it is empty."""
        if self._wrapper is not None:
            self._write(self._wrapper.flush())
        if self._is_mid_line:
            self._print("\n")

    def _show_progress(self, words: str) -> None:
        """Replace the progress line with ``words``. An empty string clears it."""
        if (words or self._progress_shown) and not self._is_mid_line and _has_escape_codes(2):
            click.echo(f"\r\x1b[K{words}", nl=False, err=True)
        self._progress_shown = bool(words)

    def _end(self) -> None:
        """End the line, and print the request's statistics if standard error is a terminal."""
        if self._terminal or not self.text.endswith("\n"):
            self._print("\n")
        if sys.stderr.isatty() and not self._is_quiet:
            report = self._report
            drafts = ""
            if report["acceptance"] is not None:
                accepted = f"{report['acceptance']:.0%} of draft tokens accepted"
                drafts = f", {report['tokens_per_pass']:.2f} tokens per pass ({accepted})"
            limit = " (the limit)" if self._finish_reason == "length" else ""
            words = f"{report['completion_tokens']} tokens{limit}, {report['tokens_per_s']:.1f} tokens/s"
            if report["sent_bytes"] or report["rounds_per_token"]:
                words += f", {report['rounds_per_token']:.2f} round trips per token"
            if report["sent_bytes"]:
                words += f", {format_size(report['sent_bytes'])} sent"
            hint(words + drafts)

    def _summary(self, total_s: float) -> dict[str, Any]:
        """Build the object that ``--json`` prints. Its fields are stable."""
        report = dict(self._report)
        names = ("load_s", "images_s", "queue_s", "prefill_s", "decode_s", "remote_wait_s", "tokens_per_s")
        timings = {name: report.pop(name) for name in names}
        return {
            "model": self._model,
            "text": self.text,
            "reasoning": "".join(self._reasoning),
            "token_ids": self._token_ids,
            "finish_reason": self._finish_reason,
            "timings": {**timings, "total_s": round(total_s, 6)},
            **report,
        }


def sanitized(text: str) -> str:
    """Replace control characters, with which a model could change the terminal's title or settings."""
    return re.sub(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]", "\N{REPLACEMENT CHARACTER}", text)
