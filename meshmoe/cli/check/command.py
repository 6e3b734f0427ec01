"""The options of ``meshmoe check``, and the choice of the model and its node."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from pathlib import Path

import click
import trio
from rich.console import Console

from meshmoe.cli.chat.models import available_name, describe
from meshmoe.cli.check.answers import RECALL_TOKENS_MIN
from meshmoe.cli.check.report import Report
from meshmoe.cli.check.steps import STEPS, Checker, Plan
from meshmoe.cli.client import NodeClient
from meshmoe.cli.join_options import join_parameters
from meshmoe.cli.options import FILE, MODEL, option, socket_option
from meshmoe.cli.settings.schema import checked_settings
from meshmoe.cli.starting.terminal import is_listening
from meshmoe.core.errors import CheckpointError, ConfigError
from meshmoe.core.files import at_home, decode_text
from meshmoe.core.system import system
from meshmoe.library.matching import is_default
from meshmoe.library.places import find_named, needs_download

_TEXT_BYTES_MAX = 2 << 20

_SETTINGS = {"device": "--device", "weights": "--weights", "kv_cache_type": "--kv-cache-type"}
"""The user's stored settings that temporary nodes follow, because they change what is computed, or where."""


@click.command()
@click.argument("name", required=False)
@option("--text", "text_path", type=FILE, metavar="FILE", help="Measure the perplexity on this text too.")
@option("--chunks", type=click.IntRange(1), default=3, metavar="N", help="Use so many chunks of 512 tokens of --text.")
@option(
    "--nodes",
    type=click.IntRange(1, 4),
    metavar="N",
    help="Divide the model among N temporary nodes on this machine, even if a node is running.",
)
@option(
    "--device",
    type=click.Choice(["auto", "cpu", "cuda", "vulkan"]),
    help="Test temporary nodes on this device, even if a node is running.",
)
@click.option("--base", "is_base", is_flag=True, help="The model is not trained to chat, even if it has a template.")
@option("--only", "steps", multiple=True, type=click.Choice(STEPS), help="Run only this step.  [default: all]")
@option(
    "--recall-tokens",
    type=click.IntRange(RECALL_TOKENS_MIN, 1 << 20),
    metavar="N",
    help="The length of the long prompt.  [default: up to 4096, as time allows]",
)
@option(
    "--minutes",
    type=click.FloatRange(0, min_open=True),
    default=10,
    metavar="N",
    help="Stop after this long.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the report as JSON.")
@socket_option
def check(
    name: str | None,
    text_path: Path | None,
    chunks: int,
    nodes: int | None,
    device: str | None,
    is_base: bool,
    steps: Sequence[str],
    recall_tokens: int | None,
    minutes: float,
    as_json: bool,
    socket_path: Path,
) -> None:
    """Test whether a model answers rightly on this machine and its mesh, and print a report.

    NAME is a downloaded model or a path, and by default the mesh's model. If this machine's node offers it, that node
    is tested, and otherwise a temporary one.

    The command measures the perplexity as llama-perplexity does, and tries facts, a chat, a tool call, a JSON schema,
    an image, copying a text, and recall from a long prompt. It times prefill and decode. If a GPU or a mesh computes
    the model, it compares their bits with those of a temporary node on the CPU.

    Nothing is sent anywhere, and the report has no host names, user names or addresses. The exit code is 1 if a step
    fails or time runs out.

    \b
      meshmoe check qwen3.5:4b
      meshmoe check qwen3.5:4b --text wiki.test.raw --chunks 10
      meshmoe check qwen3.5:4b --nodes 2
    """
    text = None if text_path is None else _read_text(text_path)
    has_node = is_listening(socket_path)
    if name is None or is_default(name):
        if not has_node:
            raise ConfigError("this machine runs no node, so name a model: `meshmoe list` shows them")
        name = describe(NodeClient(socket_path), "default")["id"]
    served = _served_name(NodeClient(socket_path), name) if has_node else None
    is_temporary = served is None or nodes is not None or device is not None
    files: str | None
    try:
        files = _files_of(name, NodeClient(socket_path) if served else None)
    except CheckpointError:
        if is_temporary:
            raise
        files = None
    plan = Plan(
        name=served or (at_home(name).resolve().name if at_home(name).exists() else name),
        files=files,
        socket_path=None if is_temporary else socket_path,
        nodes=nodes or 1,
        flags=_flags(device) if is_temporary else (),
        text=text,
        chunks=chunks,
        is_base=is_base,
        steps=steps or STEPS,
        recall_tokens=recall_tokens,
        limit_s=60 * minutes,
    )
    report = Report(is_printed=not as_json)
    trio.run(Checker(plan, report, Console(stderr=True, highlight=False, soft_wrap=True)).run)
    report.conclude()
    if as_json:
        click.echo(report.as_json())
    if report.verdict != "passed":
        sys.exit(1)


def _read_text(path: Path) -> str:
    try:
        with path.open("rb") as file:
            data = file.read(_TEXT_BYTES_MAX + 1)
        if len(data) > _TEXT_BYTES_MAX:
            raise ConfigError(f"--text {path} has more than {_TEXT_BYTES_MAX >> 20} MiB: give a shorter text")
        text = decode_text(data)
        # llama-perplexity keeps a byte order mark, and another system's line endings.
        return data.decode().replace(os.linesep, "\n") if json.detect_encoding(data).startswith("utf-8") else text
    except OSError as error:
        raise ConfigError(f"--text {path}: cannot read it: {error.strerror}") from None
    except ValueError as error:
        raise ConfigError(f"--text {path}: {error}") from None


def _shared_model(client: NodeClient) -> tuple[str, Path] | None:
    """Return the name and the path of the mesh's model, if it has one."""
    model = client.status().model
    return None if model is None else (model.name, Path(model.path))


def _served_name(client: NodeClient, name: str) -> str | None:
    """Return the node's own name for a model, or None if it does not offer it."""
    if not at_home(name).exists():
        found = available_name(client, name)
        if found is None:
            return None
        about = describe(client, found)
        if about.get("meshmoe", {}).get("kind", "generate") != "generate":
            raise ConfigError(f"{name} is an embedding or reranking model: give one that generates text")
        return str(about["id"])
    shared = _shared_model(client)
    is_shared = shared is not None and at_home(name).resolve() in (shared[1].resolve(), shared[1].resolve().parent)
    return shared[0] if shared is not None and is_shared else None


def _files_of(name: str, client: NodeClient | None) -> str:
    """Return a temporary node's ``--model``. ``client`` is that of a node which offers the model.

    Raises:
        CheckpointError: This machine lacks the files.
    """
    shared = None if client is None else _shared_model(client)
    if client is not None and shared is not None and _served_name(client, name) == shared[0]:
        if (shared[1] / "manifest.msgpack").exists():  # a node's store, or a partial download
            raise CheckpointError(f"this machine has only a part of {name}: run the check where its files are")
        return _argument(name, shared[1])
    if needs_download(name):
        raise CheckpointError(f"{name} is not downloaded: get it with `meshmoe pull {system.shell_word(name)}`")
    return _argument(name, MODEL.convert(name, None, None))


def _argument(name: str, path: Path) -> str:
    """Return a path, which needs no look-up on a hub, except where only the name selects Ollama's Modelfile."""
    copy = None if at_home(name).exists() else find_named(name)
    return name if copy is not None and copy.place == "ollama" else str(path.absolute())


def _flags(device: str | None) -> Sequence[str]:
    settings = checked_settings(join_parameters()) | ({} if device is None else {"device": device})
    return [word for key, flag in _SETTINGS.items() if key in settings for word in (flag, str(settings[key]))]
