"""``meshmoe run``: generate text with this machine's node, or chat with it."""

from __future__ import annotations

__lazy_modules__ = ["httpx2", "meshmoe.client.answer", "meshmoe.client.failover"]

import base64
import mimetypes
import os
import re
import stat
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import click
import httpx2

from meshmoe.cli.advice import note_remote_nodes
from meshmoe.cli.chat.attachments import Attachment, decoded_text, is_attachment, open_attachment, with_attachments
from meshmoe.cli.chat.conversation import Conversation
from meshmoe.cli.chat.files import load_chat
from meshmoe.cli.chat.models import (
    AS_PROMPT,
    Client,
    advising,
    available_name,
    chosen_model,
    completion_details,
    describe,
    has_default,
    hint_at_base_model,
    introduce,
    is_listed,
    is_model_name,
    is_model_path,
    may_be_model,
    may_be_name,
    placed,
    require_model,
)
from meshmoe.cli.chat.output import Output, hint, warn
from meshmoe.cli.client import FailoverClient
from meshmoe.cli.options import FILE, REASONING, sampling_options, socket_option
from meshmoe.cli.starting.terminal import can_ask, is_watched, lacks_node
from meshmoe.cli.starting.upgrades import check_running_node
from meshmoe.client.answer import places_of
from meshmoe.client.failover import Nodes
from meshmoe.core.errors import ConfigError
from meshmoe.core.system import system
from meshmoe.library.matching import is_default
from meshmoe.library.recommended import recommended_model

_MAX_TOKENS_DEFAULT = 256
"""The default limit for a completion, which has no natural end. Chat replies end by themselves and get no limit."""

_IN_QUOTES = "Put a prompt of several words in quotes"
_AS_ONE_PROMPT = "To send the words as a prompt, put them in quotes and add `--model default`"


@click.command(context_settings={"allow_extra_args": True})
@click.argument("prompt", required=False, metavar="[MODEL] [PROMPT]")
@click.option(
    "--chat",
    is_flag=True,
    help="Send PROMPT as a chat message instead of continuing it. Without PROMPT, start an interactive chat.",
)
@click.option(
    "--conversation",
    "file",
    type=FILE,
    metavar="FILE",
    help="Load the conversation from FILE, a JSON list of messages, and save it there. Implies --chat.",
)
@click.option(
    "--image",
    "images",
    type=FILE,
    metavar="FILE",
    multiple=True,
    help="Send an image (PNG, JPEG, WebP or GIF) with PROMPT. Can be repeated. Implies --chat.",
)
@click.option(
    "--file",
    "files",
    type=FILE,
    metavar="FILE",
    multiple=True,
    help="Attach a PDF, Word or text file to PROMPT. Can be repeated. Implies --chat.",
)
@click.option(
    "--encoding",
    default="",
    metavar="NAME",
    help="The encoding of attached or piped text that is not UTF-8, such as windows-1252 or shift_jis.",
)
@click.option(
    "--model",
    metavar="NAME",
    help="The model to use, as `meshmoe list` shows it.  [default: the shared or the last one]",
)
@click.option("--system", "system_prompt", metavar="TEXT", help="The system prompt. Implies --chat.")
@click.option(
    "--reasoning",
    type=REASONING,
    help="Turn reasoning (thinking) off or on, or set its effort, as far as the model allows. Implies --chat.",
)
@sampling_options
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object at the end, with token ids and timings.")
@click.option(
    "--node",
    "nodes",
    multiple=True,
    envvar="MESHMOE_NODES",
    metavar="ADDRESS",
    help="Use the node at this URL or socket instead of --socket. With several (repeated, or separated by commas), a "
    "reply continues at the next node when one fails. "
    " The key is read from $MESHMOE_API_KEY.  [$MESHMOE_NODES, separated by spaces]",
)
@socket_option
def run(
    prompt: str | None,
    chat: bool,
    file: Path | None,
    images: tuple[Path, ...],
    model: str | None,
    as_json: bool,
    socket_path: Path,
    system_prompt: str | None,
    nodes: tuple[str, ...],
    files: tuple[Path, ...],
    encoding: str,
    **sampling: Any,
) -> None:
    """Generate a continuation of PROMPT, or a reply to it with --chat.

    `meshmoe run MODEL PROMPT` asks that model, as Ollama does. In a terminal, it offers to download the model: a
    recommended one such as qwen3.5:4b, any other from Ollama's library, or OWNER/NAME from Hugging Face. MODEL
    may also be a path. If this machine has no node, one is started in the background, which `meshmoe leave` stops. The
    model runs here if it fits. If only the mesh can hold it, you are asked whether to switch the mesh to it, and each
    node downloads its part. A PROMPT of one word that could be a model's name needs `--model default`.

    If PROMPT is `-`, it is read from standard input unchanged. Otherwise, piped input is placed before PROMPT, unless
    a shell loop is reading that input line by line. A piped PDF, Word file or image is attached, and implies --chat.

    In a terminal, `meshmoe run` alone starts an interactive chat, and `meshmoe run MODEL` starts one with that model.
    There, /set changes the system prompt and the sampling, /bye exits and /? lists all commands. After /save NAME,
    `meshmoe run NAME` continues the chat.
    """
    client = _connect(nodes) if nodes else click.get_current_context().with_resource(FailoverClient(socket_path))
    attachments = [open_attachment(one, encoding) for one in files]
    has_files = bool(images or files)
    is_interactive = all(stream.isatty() for stream in (sys.stdin, sys.stdout)) and not has_files
    own_socket = None if nodes else socket_path
    piped = None
    saved = None
    words = click.get_current_context().args
    is_message = chat or file is not None or system_prompt is not None or has_files or bool(sampling.get("reasoning"))
    # A chat message may be any word. So may a line of a loop's input, or a prompt for which JSON is wanted.
    expects_prompt = not words and (is_message or _is_read_by_loop() or (as_json and not _is_piped()))
    is_named = model is None and prompt is not None and _is_name(prompt, expects_prompt, is_interactive)
    if own_socket is not None and lacks_node(own_socket):
        from meshmoe.cli.starting.background import start_node  # too slow to import for every prompt

        name = prompt if is_named else model
        with advising(_AS_ONE_PROMPT if words else AS_PROMPT):
            start_node(own_socket, None if is_default(name) else name)
    elif own_socket is not None and is_watched():  # a script's prompts must not wait for a status
        check_running_node(own_socket)
    if words:
        model = _leading_model(client, str(prompt), model, own_socket)
        prompt = " ".join(words)
        chat = True
    elif model and (
        recommended_model(model) is not None or is_model_path(model) or (can_ask() and may_be_model(model))
    ):
        model = require_model(client, model, own_socket)
    elif model:
        if (listed := available_name(client, model)) is not None:
            model = placed(client, listed)
    elif prompt and is_named:
        model = require_model(client, prompt, own_socket)
        piped = _piped(attachments, encoding)
        if piped.strip() or images or attachments:  # as in `cat question.txt | ollama run MODEL`
            prompt = ""
            chat = True
        elif is_interactive:
            prompt = None
        elif is_model_name(prompt) or "kind" in describe(client, model).get("meshmoe", {}):
            # Any other word that happens to name the mesh's model stays a script's prompt.
            raise click.UsageError(f"{model} is a model: add a prompt, or pipe one in")
    elif prompt and may_be_name(prompt) and is_interactive and not as_json:
        if model := chosen_model(client, prompt):
            prompt = None
        elif file is None and load_chat(prompt) is not None:
            saved = prompt
            prompt = None
        else:
            hint(f"No model is named {prompt}, so this is a prompt. `meshmoe pull OWNER/NAME` downloads a model.")
    elif prompt and may_be_name(prompt):
        piped = _piped(attachments, encoding)
        if (piped.strip() or len(attachments) > len(files)) and (model := chosen_model(client, prompt)):
            prompt = ""  # as in `cat question.txt | ollama run MODEL`
            chat = True
    chat = chat or is_message or (is_interactive and prompt is None)
    if prompt is None and (has_files or not chat):
        raise click.UsageError("Missing argument 'PROMPT'")
    if prompt == "-":
        prompt = _read_input(attachments, encoding)
    elif prompt is not None:
        piped = _piped(attachments, encoding) if piped is None else piped
        prompt = "\n\n".join(filter(None, (piped.rstrip("\n"), prompt))) if chat and piped.strip() else piped + prompt
    chat = chat or bool(attachments)
    if not model and saved is None and own_socket is not None and can_ask() and not has_default(client):
        from meshmoe.cli.starting.model_offers import choose_model

        model = require_model(client, choose_model(own_socket), own_socket)
    (prompt or "").encode()  # report an argument that is not valid Unicode before contacting the node
    asked = {name: value for name, value in sampling.items() if value is not None and value is not False}
    asked |= {"stream": True, "stream_options": {"include_usage": True}, "meshmoe": {"token_ids": True}}
    asked |= {"model": model} if model else {}
    asked["return_progress"] = sys.stderr.isatty()
    if chat:
        talk = Conversation(client, asked, file, as_json=as_json, encoding=encoding)
        if saved is not None:
            talk.load(saved, {name: value for name, value in asked.items() if value != ()})
        if system_prompt is not None:
            talk.set_system(system_prompt)
        if prompt is None:
            if is_interactive and saved is None:
                introduce(describe(client, model))
            talk.chat()
        else:
            pages, text = with_attachments(client, model, attachments, prompt)
            parts = [*pages, *map(_image, images)]
            talk.answer([*parts, {"type": "text", "text": text}] if parts else text)
        return
    about = describe(client, model)
    details = completion_details(client, about)
    may_chat = "chat_template" in details
    if sys.stderr.isatty() and may_chat:
        hint("This continues your text. To get an answer to it, add --chat.")
    elif sys.stderr.isatty() and str(prompt).rstrip().endswith("?"):
        hint_at_base_model(about["id"])
    # Greedy decoding suits a base model for which neither its authors nor the node set sampling parameters.
    defaults = {"max_tokens": _MAX_TOKENS_DEFAULT} | ({} if may_chat or "sampling" in details else {"temperature": 0})
    body = {**defaults, **asked, "prompt": prompt}
    output = Output(show=not as_json)
    output.consume(client.post_events("/v1/completions", body))
    if not as_json and output.has_filled_context(body["max_tokens"]):
        warn("The text was cut off, because the context is full.")


def _is_name(word: str, expects_prompt: bool, is_interactive: bool) -> bool:
    """Return whether the first argument is meant as a model's name."""
    if is_interactive and may_be_name(word) and load_chat(word) is not None:
        return False
    return is_model_name(word) if expects_prompt else may_be_model(word)


def _leading_model(client: Client, first: str, flag: str | None, socket_path: Path | None) -> str | None:
    """Return the model that the first of several arguments names, which is None for ``default``.

    Raises:
        UsageError: It names none, so the arguments may be a prompt without quotes.
    """
    if flag is None and is_default(first):
        return None
    if flag is None and (is_model_name(first) or (may_be_model(first) and can_ask())):
        return require_model(client, first, socket_path, _AS_ONE_PROMPT)
    if flag is None and (model := chosen_model(client, first)) is not None:
        return model
    if flag is None and is_listed(client, first):
        return placed(client, first)
    problem = f"No model is named {first[:80]!r}" if flag is None else "--model names the model already"
    raise click.UsageError(f"{problem}. {_IN_QUOTES}; `meshmoe list` shows the models")


def _connect(nodes: tuple[str, ...]) -> Client:
    """Return a client of the nodes of ``--node``. An address like ``desktop:11434`` means HTTP."""
    note_remote_nodes()
    addresses = [_address(one) for node in nodes for one in _listed(node)]
    client = Nodes(places_of(addresses, os.environ.get("MESHMOE_API_KEY")))
    click.get_current_context().call_on_close(client.close)
    return client


def _listed(text: str) -> list[str]:
    """Split a value of ``--node`` at its commas, unless they are part of a socket's path."""
    return [text] if os.path.lexists(text) else [one.strip() for one in text.split(",") if one.strip()]


def _address(text: str) -> str:
    """Return a URL or a socket's path. Raises `ConfigError` for an invalid URL."""
    address = f"http://{text}" if re.fullmatch(r"[^/\\]+:[0-9]+", text) else text
    if "://" not in address:
        return address
    with suppress(httpx2.InvalidURL, UnicodeError):
        url = httpx2.URL(address)
        if url.scheme in ("http", "https") and url.host and 0 < (url.port or 1) < 1 << 16:
            return address
    raise ConfigError(f"--node {text} is not an address: write HOST:PORT, an http or https URL, or a socket's path")


_FIRST_PIPED_S = 3.0
"""How long to wait for the first byte of piped input. Many parent processes leave standard input as a pipe that they
neither write to nor close."""


def _is_piped() -> bool:
    """Return whether standard input is a pipe, a socket or a file."""
    try:
        kind = os.fstat(sys.stdin.fileno()).st_mode
    except (AttributeError, OSError, ValueError):  # standard input is closed
        return False
    return stat.S_ISREG(kind) or stat.S_ISFIFO(kind) or stat.S_ISSOCK(kind)


def _is_read_by_loop() -> bool:
    """Return whether a shell loop is reading the lines of piped or redirected input."""
    if not _is_piped():
        return False
    number = sys.stdin.fileno()
    has_begun = stat.S_ISREG(os.fstat(number).st_mode) and os.lseek(number, 0, os.SEEK_CUR) > 0
    return has_begun or system.is_input_read_by_shell_loop()


def _piped(attachments: list[Attachment], encoding: str) -> str:
    """Read piped or redirected input, like `_read_input`. Returns an empty string if there is none."""
    if not _is_piped() or _is_read_by_loop():
        return ""
    if not system.wait_readable(sys.stdin.fileno(), _FIRST_PIPED_S):
        click.echo("nothing arrived on standard input: continuing without it (use `-` as PROMPT to wait)", err=True)
        return ""
    return _read_input(attachments, encoding)


def _read_input(attachments: list[Attachment], encoding: str) -> str:
    """Return the text on standard input. A document or an image is added to ``attachments`` instead."""
    data = sys.stdin.buffer.read()
    if is_attachment(data):
        attachments.append(Attachment("standard input", data))
        return ""
    document = decoded_text("standard input", data, encoding)
    return document.text.removesuffix("".join(f"\n\n[{note}]" for note in document.notes))  # a prompt ends as it is


def _image(file: Path) -> dict[str, Any]:
    """Encode an image file as a content part of a message."""
    data = base64.b64encode(open_attachment(file, "", "--image").data).decode()
    kind = mimetypes.guess_type(file.name)[0] or "image/png"  # the node detects the real type from the bytes
    return {"type": "image_url", "image_url": {"url": f"data:{kind};base64,{data}"}}
