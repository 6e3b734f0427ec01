"""A chat's messages and settings, and the commands that change them."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Any

import click
import msgspec

from meshmoe.cli.advice import command
from meshmoe.cli.chat.attachments import typed_attachment, with_attachments
from meshmoe.cli.chat.files import SavedChat, load_chat, read_messages, save_chat, write_messages
from meshmoe.cli.chat.input import inputs, parse_setting, request_fields, settable_options
from meshmoe.cli.chat.models import Client, chosen_model, describe, introduce
from meshmoe.cli.chat.output import Output, hint, sanitized, warn
from meshmoe.core.errors import ConfigError, MeshmoeError, RequestError
from meshmoe.library.matching import is_default

_HELP = """\
/set system TEXT  Set the system prompt. Without TEXT, remove it.
/set NAME VALUE   Set a sampling option, as in /set temperature 0.7. The value `default` resets it.
/set reasoning X  Turn the model's reasoning off or on, or set its effort to low, medium or high.
/set nowordwrap   Leave long lines to the terminal. Likewise nohistory, quiet and format json, and their opposites.
/show             Show the system prompt and these settings. /show info describes the model.
/attach FILE      Send a PDF, Word, text or image file with the next message.
/list             List the models.
/save NAME        Save the conversation with its model and settings.
/load NAME        Continue a saved conversation, or start a new one with this model.
/clear            Forget the conversation so far (also in the --conversation file). System messages are kept.
/bye              Exit. Ctrl-D does the same.
/?                Show this help.
Anything else goes to the model. Pasted text is one message. To type several lines, press Alt+Enter, or enclose them
in \"\"\". Ctrl-C stops a reply. The Up key and Ctrl-R bring back earlier input."""

_SYSTEM_ROLES = ("system", "developer")

_SWITCHES = {
    "wordwrap": ("wordwrap", True),
    "nowordwrap": ("wordwrap", False),
    "history": ("history", True),
    "nohistory": ("history", False),
    "verbose": ("statistics", True),
    "quiet": ("statistics", False),
    "format json": ("json", True),
    "noformat": ("json", False),
}
"""Ollama's arguments of ``/set`` that turn something on or off."""


class Conversation:
    """A chat history. Every request sends all earlier messages.

    ``asked`` has the other request fields. Without a ``file``, the history is kept only in memory.

    Raises:
        ConfigError: The file exists but does not contain a conversation.
    """

    def __init__(
        self, client: Client, asked: dict[str, Any], file: Path | None, *, as_json: bool, encoding: str = ""
    ) -> None:
        self._client = client
        self._asked = asked
        self._file = file
        self._as_json = as_json
        self._encoding = encoding
        self._messages = [] if file is None else read_messages(file)
        self._attached: list[tuple[list[dict[str, Any]], str]] = []
        """The images and the text of each file that goes with the next message."""
        self._remedy = "start a new conversation"
        self._is_on = {"wordwrap": True, "history": True, "statistics": True, "json": False}

    def chat(self) -> None:
        """Reply to each input line until ``/bye`` or the end of input.

        On a terminal, Ctrl-C or an error ends only the current reply.
        """
        self._remedy = "/clear starts a new conversation"
        for line, is_quoted in inputs(lambda: self._is_on["history"]):
            if not is_quoted and (line == "/bye" or (line in ("/exit", "/quit") and sys.stdin.isatty())):
                return
            try:
                if is_quoted or not self._run_command(line):
                    self.answer(self._take_attached(line))
            except (KeyboardInterrupt, MeshmoeError) as error:
                if not sys.stdin.isatty():
                    raise
                warn(str(error) or "stopped")

    def set_system(self, text: str) -> None:
        """Replace the system messages with one that has this text, or with none if it is empty."""
        others = [message for message in self._messages if message.get("role") not in _SYSTEM_ROLES]
        self._keep([{"role": "system", "content": text}, *others] if text else others)

    def answer(self, message: str | list[dict[str, Any]]) -> None:
        """Send ``message`` and print the reply.

        Both are added to the history if the reply completes, or if the user interrupts it after it has begun.

        Raises:
            MeshmoeError: The request failed, or the conversation cannot be saved.
        """
        messages = [*self._messages, {"role": "user", "content": message}]
        output = Output(show=not self._as_json, wraps=self._is_on["wordwrap"], is_quiet=not self._is_on["statistics"])
        body = {**request_fields(self._asked), "messages": messages}
        if self._is_on["json"]:
            body["response_format"] = {"type": "json_object"}
        try:
            output.consume(self._client.post_events("/v1/chat/completions", body))
        except RequestError as error:
            if error.code == "context_length_exceeded" and self._messages:
                raise RequestError(f"{error}; or {self._remedy}", code=error.code) from None
            raise
        except KeyboardInterrupt:
            if output.text:
                self._keep([*messages, {"role": "assistant", "content": output.text}])
            raise
        self._keep([*messages, {"role": "assistant", "content": output.text}])
        if not self._as_json and output.has_filled_context(body.get("max_tokens")):
            warn(f"The reply was cut off, because the context is full: {self._remedy}.")

    def _take_attached(self, line: str) -> str | list[dict[str, Any]]:
        """Return the message for an input line. Its files are sent only once, so a refused one blocks no other."""
        images = [image for parts, _ in self._attached for image in parts]
        text = "\n\n".join([*(text for _, text in self._attached if text), line])
        self._attached = []
        return [*images, {"type": "text", "text": text}] if images else text

    def _keep(self, messages: list[dict[str, Any]]) -> None:
        self._messages = messages
        if self._file is not None:
            write_messages(self._file, messages)

    def _system_messages(self) -> list[dict[str, Any]]:
        return [message for message in self._messages if message.get("role") in _SYSTEM_ROLES]

    # -- commands, which raise `MeshmoeError` for invalid arguments ----------------------------------------------------

    def _run_command(self, line: str) -> bool:
        """Run ``line`` if it is a chat command, and return whether it was one."""
        command, _, arguments = line.partition(" ")
        with_arguments = {"/set": self._set, "/show": self._show, "/save": self._save, "/load": self.load}
        if command in with_arguments:
            with_arguments[command](arguments.strip())
        elif command == "/attach":
            self._attach(arguments.strip())
        elif line == "/clear":
            self._attached = []
            self._keep(self._system_messages())
            hint("Cleared the conversation.")
        elif line == "/list":
            for model in msgspec.json.decode(self._client.get("/v1/models"))["data"]:
                click.echo(sanitized(model["id"]), err=True)
        elif command == "/?" or line in ("/help", "/help set", "/help show", "/help shortcuts"):
            click.echo(_HELP, err=True)
        else:
            if sys.stdin.isatty() and re.fullmatch(r"/[A-Za-z]*", command):  # perhaps a misspelled command
                hint(f"{line[:40]} is no command, so it goes to the model. /? lists the commands.")
            return False
        return True

    def _attach(self, path: str) -> None:
        file = typed_attachment(path, self._encoding)
        self._attached.append(with_attachments(self._client, self._asked.get("model"), [file], ""))
        hint(f"Attached {file.name} to your next message.")

    def _set(self, arguments: str) -> None:
        what, _, text = arguments.partition(" ")
        if what == "system":
            self.set_system(text.strip())
            hint("Set the system prompt." if text.strip() else "Removed the system prompt.")
            return
        if arguments in _SWITCHES:
            switch, is_on = _SWITCHES[arguments]
            self._is_on[switch] = is_on
            hint(f"Turned {switch} {'on' if is_on else 'off'}.")
            return
        name, value = parse_setting(arguments)
        if value is None:
            self._asked.pop(name, None)
        else:
            self._asked[name] = value
        hint(f"Set {name} to {'its default' if value is None else value}.")

    def _show(self, what: str) -> None:
        if what == "info":
            self._show_model()
            return
        if what not in ("", "system", "parameters"):
            raise ConfigError(f"there is no /show {what[:40]}: write /show, or /show with info, system or parameters")
        if what != "parameters":
            prompts = [str(message.get("content")) for message in self._system_messages()]
            click.echo(f"system: {sanitized(' '.join(prompts)) or '(none in this chat)'}", err=True)
        if what != "system":
            for name in settable_options():
                value = self._asked.get(name, ())
                click.echo(f"{name}: {'default' if value == () else value}", err=True)

    def _show_model(self) -> None:
        about = describe(self._client, self._asked.get("model"))
        details = about.get("meshmoe", {})
        lines = [f"model: {about['id']}", f"runs on: {details.get('node', 'the mesh')}"]
        if tokens := details.get("context_tokens"):
            lines.append(f"context: {tokens:,} tokens")
            lines.append(f"images: {'yes' if details.get('images') else 'no'}")
        lines += [f"default {name}: {value}" for name, value in details.get("sampling", {}).items()]
        lines.append("more: " + command(f"show {about['id']}"))
        click.echo(sanitized("\n".join(lines)), err=True)

    def _save(self, name: str) -> None:
        settings = {option: self._asked[option] for option in settable_options() if option in self._asked}
        file = save_chat(name, SavedChat(self._asked.get("model"), settings, self._messages))
        hint(f"Saved the conversation in {file}. /load {name} continues it.")

    def load(self, name: str, flags: dict[str, Any] | None = None) -> None:
        """Continue a saved conversation, whose settings yield to ``flags``, or start one with the named model."""
        if not name:
            raise ConfigError("write /load NAME, with the name of a model or of a conversation from /save")
        if (saved := load_chat(name)) is not None:
            self._use(saved.model)
            self._asked = {field: value for field, value in self._asked.items() if field not in settable_options()}
            self._asked |= saved.settings | (flags or {})
            self._keep(saved.messages)
            hint(f"Loaded {len(saved.messages)} messages.")
            return
        model = None if is_default(name) else chosen_model(self._client, name)
        if model is None and not is_default(name):
            raise ConfigError(f"no model or saved conversation is named {name[:80]}: /list shows the models")
        self._use(model)
        if self._file is None:  # a file's conversation is erased only by /clear
            self._keep(self._system_messages())

    def _use(self, model: str | None) -> None:
        introduce(describe(self._client, model))
        self._asked.pop("model", None)
        if model is not None:
            self._asked["model"] = model
