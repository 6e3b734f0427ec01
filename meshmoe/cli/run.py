"""``meshmoe run``: a text from the node of this box, or a conversation with it."""

from __future__ import annotations

import base64
import io
import mimetypes
import os
import select
import stat
import sys
import time
import unicodedata
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import click
import msgspec

from meshmoe.cli.client import NodeClient
from meshmoe.cli.options import FILE, sampling_options, socket_option
from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.files import decode_text, text_lines
from meshmoe.core.units import format_size

MAX_TOKENS_DEFAULT = 256
"""For a text that is continued: it has no end of its own. An answer has one, and may be preceded by long reasoning."""


@click.command(epilog="See docs/api.md for what the numbers of --json mean.")
@click.argument("prompt", required=False)
@click.option(
    "--chat",
    is_flag=True,
    help="Treat PROMPT as a message and answer it, instead of continuing it. Without PROMPT, answer line after line.",
)
@click.option(
    "--conversation",
    "file",
    type=FILE,
    metavar="FILE",
    help="Go on with the conversation in FILE, and keep it there: a JSON list of messages. Implies --chat.",
)
@click.option(
    "--image",
    "images",
    type=FILE,
    metavar="FILE",
    multiple=True,
    help="Show the model a picture (PNG, JPEG, WebP or GIF) with PROMPT; may be repeated. Implies --chat.",
)
@sampling_options
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object at the end, with token ids and timings.")
@socket_option
def run(
    prompt: str | None,
    chat: bool,
    file: Path | None,
    images: tuple[Path, ...],
    as_json: bool,
    socket_path: Path,
    **sampling: Any,
) -> None:
    """Continue PROMPT, or answer it with --chat.

    PROMPT `-` reads standard input, exactly as it is. What is piped in beside another PROMPT comes before it,
    unless a shell's loop reads it line by line.
    """
    chat = chat or file is not None or bool(images)
    if prompt is None and (images or not chat):
        raise click.UsageError("Missing argument 'PROMPT'")
    if prompt == "-":
        with _in_words():
            prompt = decode_text(sys.stdin.buffer.read())
    elif prompt is not None:
        prompt = _piped(between="\n\n" if chat else "") + prompt
    (prompt or "").encode()  # an argument that is no text is named before anybody is asked
    asked = {name: value for name, value in sampling.items() if value is not None and value is not False}
    asked |= {"stream": True, "stream_options": {"include_usage": True}, "meshmoe": {"token_ids": True}}
    asked["return_progress"] = sys.stderr.isatty()
    client = NodeClient(socket_path)
    if chat:
        talk = _Conversation(client, asked, file, as_json=as_json)
        if prompt is None:
            talk.hold()
        else:
            talk.answer([*map(_image, images), {"type": "text", "text": prompt}] if images else prompt)
        return
    asked = {"max_tokens": MAX_TOKENS_DEFAULT, **_greedy_if_base(client), **asked, "prompt": prompt}
    _Written(show=not as_json).take(client.post_events("/v1/completions", asked))


def _greedy_if_base(client: NodeClient) -> dict[str, int]:
    """What a base model is best continued with whose authors recommend nothing: its likeliest tokens."""
    (model, *_) = msgspec.json.decode(client.get("/v1/models"))["data"]
    about = model.get("meshmoe", {"chat_template": True})
    return {} if "sampling" in about or "chat_template" in about else {"temperature": 0}


FIRST_PIPED_S = 3.0
"""How long another program may take to write its first byte. Many that start this one leave it a pipe into which nobody
writes, nor closes it."""


def _piped(between: str) -> str:
    """What another program or a file gives beside a prompt, and ``between`` the two; empty if there is nothing."""
    try:
        number = sys.stdin.fileno()
        kind = os.fstat(number).st_mode
        begun = stat.S_ISREG(kind) and os.lseek(number, 0, os.SEEK_CUR) > 0  # a shell's loop reads its lines
    except (AttributeError, OSError, ValueError):  # it is closed
        return ""
    if begun or _is_read_by_a_loop() or not (stat.S_ISREG(kind) or stat.S_ISFIFO(kind) or stat.S_ISSOCK(kind)):
        return ""
    if not select.select([number], [], [], FIRST_PIPED_S)[0]:
        click.echo("nothing has come from standard input: going on without it (`-` as PROMPT waits for it)", err=True)
        return ""
    with _in_words():
        text = decode_text(sys.stdin.buffer.read())
    return text.rstrip("\n") + between if between and text.strip() else text


_FORKED_ONLY = 0x40
"""Linux's PF_FORKNOEXEC: a process that goes on with the program of its parent."""


def _is_read_by_a_loop() -> bool:
    """Whether this runs in ``... | while read line; do ...; done``, whose next lines are in the same pipe.

    A shell runs such a loop in a copy of itself, which has read from standard input and nothing else.
    """
    parent = Path("/proc") / str(os.getppid())
    with suppress(OSError, ValueError, IndexError):
        if not os.path.samestat((parent / "fd/0").stat(), os.fstat(0)):
            return False
        flags = int((parent / "stat").read_text().rpartition(")")[2].split()[6])
        return bool(flags & _FORKED_ONLY) and not (parent / "io").read_text().startswith("rchar: 0\n")
    return False


@contextmanager
def _in_words() -> Iterator[None]:
    """Around whatever reads standard input."""
    try:
        yield
    except ValueError as error:
        raise ConfigError(f"standard input: {error}") from None


class _Conversation:
    """Messages and their answers, each of which is told all that was said before.

    Args:
        client: The node.
        asked: How to answer.
        file: Where the conversation is kept; None forgets it at the end.
        as_json: Whether to print an object for each answer.

    Raises:
        ConfigError: There is a file, and no conversation in it.
    """

    def __init__(self, client: NodeClient, asked: dict[str, Any], file: Path | None, *, as_json: bool) -> None:
        self._client = client
        self._asked = asked
        self._file = file
        self._as_json = as_json
        self._messages = [] if file is None else _read_messages(file)

    def hold(self) -> None:
        """Answer lines until there are no more; at a terminal neither Ctrl-C nor an error ends more than an answer."""
        for line in _lines():
            try:
                self.answer(line)
            except (KeyboardInterrupt, MeshmoeError) as error:
                if not sys.stdin.isatty():
                    raise
                click.secho(str(error) or "\nstopped", dim=True, err=True)

    def answer(self, message: str | list[dict[str, Any]]) -> None:
        """Answer ``message``, which counts as said if there is an answer, or a part of one that the user stopped.

        Raises:
            MeshmoeError: The mesh cannot, or the conversation cannot be kept.
        """
        messages = [*self._messages, {"role": "user", "content": message}]
        written = _Written(show=not self._as_json)
        try:
            written.take(self._client.post_events("/v1/chat/completions", {**self._asked, "messages": messages}))
        except KeyboardInterrupt:
            if written.text:
                self._keep([*messages, {"role": "assistant", "content": written.text}])
            raise
        self._keep([*messages, {"role": "assistant", "content": written.text}])

    def _keep(self, messages: list[dict[str, Any]]) -> None:
        self._messages = messages
        if self._file is not None:
            _write_messages(self._file, messages)


def _image(file: Path) -> dict[str, Any]:
    """A picture as a part of a message."""
    try:
        data = base64.b64encode(file.read_bytes()).decode()
    except OSError as error:
        raise ConfigError(f"--image {file}: cannot read it: {error.strerror}") from None
    kind = mimetypes.guess_type(file.name)[0] or "image/png"  # which nobody believes
    return {"type": "image_url", "image_url": {"url": f"data:{kind};base64,{data}"}}


def _lines() -> Iterator[str]:
    """What the user types; of a pipe or a file, its lines."""
    if not sys.stdin.isatty():
        assert isinstance(sys.stdin.buffer, io.BufferedReader)
        with _in_words():
            yield from filter(None, map(str.strip, text_lines(sys.stdin.buffer)))
        return
    with suppress(ImportError):
        import readline  # noqa: F401 - gives input() its history and its keys
    click.secho("Ctrl-C stops an answer, Ctrl-D ends the conversation.", dim=True, err=True)
    while True:
        try:
            text = input("> " if sys.stdout.isatty() else "").strip()
        except KeyboardInterrupt:
            text = ""
            click.echo(err=True)
        except EOFError:
            click.echo(err=True)
            return
        if text:
            yield text


def _read_messages(file: Path) -> list[dict[str, Any]]:
    try:
        return msgspec.json.decode(decode_text(file.read_bytes()) or "[]", type=list[dict[str, Any]])
    except FileNotFoundError:
        return []
    except OSError as error:
        raise ConfigError(f"--conversation {file}: cannot read it: {error.strerror}") from None
    except (ValueError, msgspec.MsgspecError) as error:
        raise ConfigError(f"--conversation {file}: it is no JSON list of messages: {error}") from None


def _write_messages(file: Path, messages: list[dict[str, Any]]) -> None:
    """Replace the file as a whole; a link to it stays one, and who may read it stays as it is."""
    file = Path(os.path.realpath(file))
    partial = file.with_name(f".{file.name}.part")
    try:
        partial.unlink(missing_ok=True)
        partial.touch(mode=stat.S_IMODE(file.stat().st_mode) if file.exists() else 0o666)
        partial.write_bytes(msgspec.json.format(msgspec.json.encode(messages)) + b"\n")
        partial.replace(file)
    except OSError as error:
        raise ConfigError(f"--conversation {file}: cannot write it: {error.strerror}") from None


class _Written:
    """What has come so far.

    Args:
        show: Whether to print the text as it comes, and else one JSON object at the end.
    """

    def __init__(self, *, show: bool) -> None:
        self._show = show
        self._terminal = sys.stdout.isatty()
        self._model = ""
        self._text: list[str] = []
        self._reasoning: list[str] = []
        self._token_ids: list[int] = []
        self._finish_reason: str | None = None
        self._report: dict[str, Any] = {}
        self._progress_shown = False

    @property
    def text(self) -> str:
        """The answer, or the continuation."""
        return "".join(self._text)

    def take(self, events: Iterator[dict[str, Any]]) -> None:
        """Take in the chunks of either endpoint, and say at the end how it went."""
        started_s = time.monotonic()
        try:
            for event in events:
                self._add(event)
        finally:
            self._show_progress("")
        if not self._show:
            click.echo(msgspec.json.encode(self._summary(time.monotonic() - started_s)).decode())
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
                if self._terminal:  # elsewhere the answer alone is wanted
                    self._print(click.style(_harmless(reasoning), dim=True))
            if text := delta.get("text") or delta.get("content"):
                if self._reasoning and not self._text and self._terminal:
                    self._print("\n\n")
                self._text.append(text)
                self._print(_harmless(text) if self._terminal else text)

    def _print(self, text: str) -> None:
        if self._show:
            sys.stdout.write(text)
            sys.stdout.flush()

    def _show_progress(self, words: str) -> None:
        """Put ``words`` in the place of the last ones; the line is free again after the empty ones."""
        if words or self._progress_shown:
            click.echo(f"\r\x1b[K{words}", nl=False, err=True)
        self._progress_shown = bool(words)

    def _end(self) -> None:
        """Finish the line, and on a terminal say how it went."""
        if self._terminal or not self.text.endswith("\n"):
            self._print("\n")
        if sys.stderr.isatty():
            report = self._report
            drafts = ""
            if report["acceptance"] is not None:
                drafts = f", {report['tokens_per_pass']:.2f} tokens a pass ({report['acceptance']:.0%} of drafts right)"
            words = f"{report['completion_tokens']} tokens, {report['tokens_per_s']:.1f} tok/s"
            if report["sent_bytes"]:
                words += (
                    f", {report['rounds_per_token']:.2f} rounds a token, hit ratio {report['hit_ratio']:.0%}, "
                    f"{format_size(report['sent_bytes'])} sent"
                )
            click.secho(words + drafts, dim=True, err=True)

    def _summary(self, total_s: float) -> dict[str, Any]:
        """The object that --json prints; its fields are stable."""
        report = dict(self._report)
        names = ("pictures_s", "queue_s", "prefill_s", "decode_s", "remote_wait_s", "tokens_per_s")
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


def _harmless(text: str) -> str:
    """Without control characters, with which a model could write to the terminal's title or settings."""
    return "".join("\N{REPLACEMENT CHARACTER}" if _is_control(character) else character for character in text)


def _is_control(character: str) -> bool:
    return character not in "\n\t" and unicodedata.category(character) == "Cc"
