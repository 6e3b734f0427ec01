"""What the user types in an interactive chat: messages of one or several lines, and the values of ``/set``."""

from __future__ import annotations

__lazy_modules__ = [
    "meshmoe.cli.chat.history",
    "prompt_toolkit",
    "prompt_toolkit.key_binding",
    "prompt_toolkit.keys",
    "prompt_toolkit.output",
    "prompt_toolkit.output.vt100",
]

import io
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import click
from prompt_toolkit import PromptSession
from prompt_toolkit.key_binding import KeyBindings, KeyPressEvent
from prompt_toolkit.keys import Keys
from prompt_toolkit.output import create_output
from prompt_toolkit.output.vt100 import Vt100_Output

from meshmoe.cli.chat.history import InputHistory
from meshmoe.cli.chat.output import hint, is_dumb_terminal, warn
from meshmoe.cli.options import REASONING, sampling_options
from meshmoe.core.errors import ConfigError
from meshmoe.core.files import text_lines
from meshmoe.core.system import system

_QUOTES = '"""'
"""Encloses a text of several lines."""

_NOT_TEXT = "That was not sent, because it is not valid text: set the terminal to UTF-8. The Up key brings it back."

_PASTE_GAP_S = 0.03
"""Keys that follow Enter within this time were pasted, on a terminal that does not mark its pastes."""

_OLLAMA_REASONING = {"nothink": "off", "think": "on", "think false": "off", "think true": "on"}

_OLLAMA_NAMES = {"num_predict": "max_tokens", "repeat_penalty": "repetition_penalty"}


class Typed(NamedTuple):
    """One input. If it ``is_quoted`` as a whole, it is a message even if it looks like a command."""

    text: str
    is_quoted: bool = False


def typed_inputs(keeps_history: Callable[[], bool] = lambda: True) -> Iterator[Typed]:
    """Yield what the user types or pastes on the terminal, until Ctrl-D. Ctrl-C discards the current input."""
    editor = _PlainEditor() if is_dumb_terminal() else _Editor(keeps_history)
    hint("Type a message. /? shows the commands, /bye exits.")
    while True:
        try:
            typed = editor.read()
        except KeyboardInterrupt:
            continue
        except EOFError:
            return
        try:
            # Windows delivers an emoji as two surrogates. A single one stands for a byte in another encoding.
            text = typed.text.encode("utf-16-le", "surrogatepass").decode("utf-16-le")
        except UnicodeDecodeError:
            warn(_NOT_TEXT)
            continue
        if text.strip():
            yield typed._replace(text=text)


class _PlainEditor:
    """Reads messages on a terminal that cannot move its cursor, and that edits each line itself."""

    def read(self) -> Typed:
        """Wait for one input. Raises `EOFError` or `KeyboardInterrupt` for those keys."""
        is_typed_ahead = system.wait_readable(0, 0)
        text = self._line("> ")
        while _command_before_quotes(text) is not None and not _is_closed(text):
            text += self._line(". ")
        while not is_typed_ahead and system.wait_readable(0, _PASTE_GAP_S):
            text += self._line("")
        text = text.rstrip("\n")
        return _parsed(text, _command_before_quotes(text) if _is_closed(text) else None)

    def _line(self, prompt: str) -> str:
        click.echo(prompt, nl=False, err=True)
        line = b""
        try:
            while not line.endswith(b"\n"):
                if not (more := os.read(0, 1 << 16)):  # unbuffered, so that the next line of a paste can be polled
                    raise EOFError
                line += more
        except (EOFError, KeyboardInterrupt):
            click.echo(err=True)
            raise
        return line.decode(sys.stdin.encoding, "surrogateescape").replace("\r\n", "\n")


def _command_before_quotes(text: str) -> str | None:
    """Return the command before a text's opening quotes, which is empty for a message. None without such quotes."""
    command, quotes, _ = text.partition(_QUOTES)
    return command.lstrip() if quotes and command.split() in ([], ["/set", "system"]) else None


def _is_closed(text: str) -> bool:
    return text.partition(_QUOTES)[2].rstrip().endswith(_QUOTES)


def _parsed(text: str, command: str | None) -> Typed:
    """Remove the quotes of an input, given the ``command`` before them."""
    if command is not None:
        inner = text.partition(_QUOTES)[2].rstrip().removesuffix(_QUOTES)
        return Typed(command + inner.strip("\n"), is_quoted=not command)
    if "\n" not in text.strip():
        return Typed(text.strip())
    return Typed(text, is_quoted=not text.startswith("/set system "))


class _Editor:
    """Reads messages with prompt_toolkit. A paste never sends anything, and quotes within it are only text."""

    def __init__(self, keeps_history: Callable[[], bool]) -> None:
        keys = KeyBindings()
        keys.add(Keys.BracketedPaste)(self._paste)
        keys.add("enter")(self._enter)
        keys.add("c-j")(self._enter)  # Enter, if it was typed while a reply was still being printed
        keys.add("tab")(lambda event: event.current_buffer.insert_text("\t"))
        keys.add("escape", "enter")(lambda event: event.current_buffer.insert_text("\n"))
        output = create_output(always_prefer_tty=True)
        if isinstance(output, Vt100_Output):
            output.enable_cpr = False  # only menus need the cursor's position, and some terminals never report it
        self._detects_pastes = isinstance(output, Vt100_Output)  # on Windows, prompt_toolkit does that itself
        self._pasted = set[str]()
        self._session = PromptSession[str](
            [("ansicyan", "> ")],
            history=InputHistory(keeps_history),
            key_bindings=keys,
            output=output,
            prompt_continuation=". ",
            enable_suspend=True,
        )

    def read(self) -> Typed:
        """Wait for one input. Raises `EOFError` or `KeyboardInterrupt` for those keys."""
        text = self._session.prompt()
        return _parsed(text, _command_before_quotes(self._typed(text)))

    def _paste(self, event: KeyPressEvent) -> None:
        self._insert_pasted(event, event.data)

    def _insert_pasted(self, event: KeyPressEvent, text: str) -> None:
        text = text.replace("\r\n", "\n").replace("\r", "\n")
        if _QUOTES in text and text.strip() != _QUOTES:
            self._pasted.add(text)
        event.current_buffer.insert_text(text)

    def _enter(self, event: KeyPressEvent) -> None:
        """Send the message, or start a new line while its quotes are open or a paste goes on."""
        buffer = event.current_buffer
        typed = self._typed(buffer.text)
        if _command_before_quotes(typed) is not None and not _is_closed(typed):
            buffer.insert_text("\n")
        elif self._detects_pastes and event.data == "\r" and (rest := _rest_of_paste(event)):
            line = buffer.delete_before_cursor(len(buffer.document.current_line_before_cursor))
            self._insert_pasted(event, f"{line}\r{rest}")
        else:
            buffer.validate_and_handle()

    def _typed(self, text: str) -> str:
        """Return a text with a placeholder for each pasted part that has quotes of its own."""
        for pasted in sorted(self._pasted, key=len, reverse=True):
            text = text.replace(pasted, "\0")
        return text


def _rest_of_paste(event: KeyPressEvent) -> str:
    """Take the text that has arrived together with an Enter. Returns an empty string if that is no paste."""
    waiting = event.key_processor.input_queue
    terminal = event.app.input
    while system.wait_readable(terminal.fileno(), _PASTE_GAP_S) and (keys := terminal.read_keys()):
        waiting.extend(keys)
    text = "".join(key.data for key in waiting)
    if not text.strip() or not all(len(key.key) == 1 or key.data.isspace() for key in waiting):
        return ""
    waiting.clear()
    return text


def settable_options() -> dict[str, click.Parameter]:
    """Return the sampling flags by the names of their request fields, and ``--reasoning``."""
    command = click.command()(sampling_options(lambda: None))
    options = [*command.params, click.Option(["--reasoning"], type=REASONING)]
    return {str(option.name): option for option in options}


def parse_setting(text: str) -> tuple[str, Any]:
    """Parse ``[parameter] NAME VALUE`` into a request field and its value, which is None for ``default``.

    Raises:
        ConfigError: The name is unknown, or the value is missing or invalid.
    """
    if text in _OLLAMA_REASONING or text.startswith("think "):
        text = f"reasoning {_OLLAMA_REASONING.get(text) or text.removeprefix('think ')}"
    given, _, value = text.removeprefix("parameter ").strip().partition(" ")
    name = _OLLAMA_NAMES.get(given, given.replace("-", "_"))
    value = value.strip()
    if name == "num_ctx":
        raise ConfigError("a chat cannot set num_ctx: the node's --context decides it, and /show info shows it")
    options = settable_options()
    if name not in options or not value:
        raise ConfigError(f"write /set system TEXT, or /set NAME VALUE with one of these names: {', '.join(options)}")
    if value == "default":
        return name, None
    try:
        converted = options[name].type.convert(value, None, None)
    except click.BadParameter as error:
        raise ConfigError(f"/set {given}: {error.message}") from None
    return name, [converted] if options[name].multiple else converted


def request_fields(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return a chat's settings as request fields. They differ only in ``reasoning``."""
    fields = dict(settings)
    level = fields.pop("reasoning", None)
    if level in ("on", "off"):
        fields["think"] = level == "on"
    elif level is not None:
        fields["reasoning_effort"] = level
    return fields


@contextmanager
def stdin_errors() -> Iterator[None]:
    """Turn a decoding error on standard input into a `ConfigError`."""
    try:
        yield
    except ValueError as error:
        raise ConfigError(f"standard input: {error}") from None


def inputs(keeps_history: Callable[[], bool]) -> Iterator[Typed]:
    """Yield what the user types, or the non-empty lines of a pipe or file."""
    if sys.stdin.isatty():
        yield from typed_inputs(keeps_history)
        return
    assert isinstance(sys.stdin.buffer, io.BufferedReader)
    with stdin_errors():
        yield from map(Typed, filter(None, map(str.strip, text_lines(sys.stdin.buffer))))
