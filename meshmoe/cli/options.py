"""Options that several commands share."""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.library.places"]

from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from meshmoe.cli.advice import note_socket
from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import SOCKET_VARIABLE, at_home, default_socket_path, gguf_files, is_gguf
from meshmoe.library.places import find_model, name_to_download
from meshmoe.model.files.truncation import require_whole


class _Model(click.ParamType[Path]):
    """A model on this machine, given by its path, by the name under which it was downloaded, or by a short name."""

    name = "model"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path:
        """Resolve the value, and refuse obvious mistakes before torch is imported."""
        path = value if isinstance(value, Path) else _path_of(value)
        try:
            path.stat()
        except PermissionError as error:
            raise CheckpointError(f"{path} cannot be read: {error.strerror}: check its directories' rights") from None
        except (OSError, ValueError):
            raise CheckpointError(
                f"{path} is not a directory: give the directory of a Hugging Face checkpoint, or a GGUF file"
            ) from None
        if path.is_dir() and not (
            gguf_files(path) or any((path / name).exists() for name in ("config.json", "manifest.msgpack"))
        ):
            if (path / "adapter_config.json").exists():
                raise CheckpointError(f"{path} is an adapter, not a model: merge it into its base model first")
            raise CheckpointError(f"{path} has no config.json: give the directory of a Hugging Face checkpoint")
        _require_weights(path)
        return path


def _path_of(text: str) -> Path:
    if not text.strip():
        raise CheckpointError("the model's name is empty: give a path, or OWNER/NAME on Hugging Face")
    return find_model(text)


def _require_weights(path: Path) -> None:
    """Refuse a path that obviously has no weights. Opening the model checks more thoroughly."""
    if path.is_file():
        if not is_gguf(path) and path.suffix.lower() != ".gguf":
            raise CheckpointError(f"{path} is not a GGUF file: give one, or the directory of a Hugging Face checkpoint")
        return
    is_pickled = (path / "pytorch_model.bin").exists() and (path / "modules.json").exists()
    if (path / "manifest.msgpack").exists() or gguf_files(path) or is_pickled:
        return
    if not any(path.glob("*.safetensors*")):
        others = sorted(other.name for other in path.glob("*.bin"))
        hint = f"it has {others[0]}: save it again as safetensors" if others else "download the weights"
        raise CheckpointError(f"{path} has no safetensors; {hint}")
    for weights in path.glob("*.safetensors"):
        require_whole(weights)


MODEL = _Model()


class _ModelOrName(click.ParamType[Path | str]):
    """A model on this machine, or the name of one that `meshmoe.cli.manage.pull.fetched` has to download."""

    name = "model"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path | str:
        """Return the model's path, or its name on the hub if it is not complete on this machine."""
        name = value.strip() if isinstance(value, str) else ""
        return (name and name_to_download(name)) or MODEL.convert(name or value, param, ctx)


MODEL_OR_NAME = _ModelOrName()


class _PathOption(click.Path):
    """A path in which ``~`` is expanded even if no shell has done so."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Expand the value with `at_home`, and validate it."""
        return super().convert(at_home(value), param, ctx)


PATH = _PathOption(path_type=Path)
FILE = _PathOption(path_type=Path, dir_okay=False)


def option[Command: Callable[..., Any]](*names: str, help: str, **settings: Any) -> Callable[[Command], Command]:
    """Like `click.option`, but the help shows the default, and says whether the option can be repeated."""
    text, mark, default = help.partition("  [default")
    text += " Can be repeated." if settings.get("multiple") else ""
    return click.option(*names, help=text + mark + default, show_default="default" in settings, **settings)


def socket_option[Command: Callable[..., Any]](command: Command) -> Command:
    """Add ``--socket PATH`` to a command, as the parameter ``socket_path``, which is never None."""
    return click.option(
        "--socket",
        "socket_path",
        type=PATH,
        envvar=SOCKET_VARIABLE,
        default=default_socket_path,
        callback=_noted,
        show_default=False,
        metavar="PATH",
        help=f"Unix socket of the node.  [${SOCKET_VARIABLE}; default: meshmoe/meshmoe.sock in $XDG_RUNTIME_DIR]",
    )(command)


def _noted(_context: click.Context, _option: click.Parameter, socket_path: Path) -> Path:
    note_socket(socket_path)
    return socket_path


REASONING = click.Choice(["off", "on", "low", "medium", "high"])
"""The values of ``--reasoning`` and ``/set reasoning``."""

SAMPLING_OPTIONS: dict[str, Callable[[Any], Any]] = {
    "max_tokens": click.option(
        "--max-tokens",
        type=click.IntRange(1),
        metavar="N",
        help="Generate at most N tokens.  [default: 256; with --chat, as many as fit the context]",
    ),
    "temperature": click.option(
        "--temperature",
        type=click.FloatRange(0, 2),
        metavar="T",
        help="Sampling temperature; 0 is greedy decoding.  [default: the model's recommended value]",
    ),
    "top_k": click.option("--top-k", type=click.IntRange(0), metavar="K", help="Sample from the K most likely tokens."),
    "top_p": click.option(
        "--top-p",
        type=click.FloatRange(0, 1),
        metavar="P",
        help="Sample from the most likely tokens whose probabilities add up to P.",
    ),
    "min_p": click.option(
        "--min-p",
        type=click.FloatRange(0, 1),
        metavar="P",
        help="Exclude tokens less than P times as likely as the top token.",
    ),
    "repetition_penalty": click.option(
        "--repetition-penalty",
        type=click.FloatRange(0.01, 10),
        metavar="R",
        help="Above 1, makes tokens that have occurred less likely.",
    ),
    "frequency_penalty": click.option(
        "--frequency-penalty",
        type=click.FloatRange(-2, 2),
        metavar="R",
        help="Subtracted from a token's logit for each time it was generated.",
    ),
    "presence_penalty": click.option(
        "--presence-penalty",
        type=click.FloatRange(-2, 2),
        metavar="R",
        help="Subtracted once from the logit of each token that was generated.",
    ),
    "seed": click.option("--seed", type=int, metavar="N", help="Makes sampling repeatable."),
    "stop": click.option("--stop", multiple=True, metavar="TEXT", help="Stop before this string. May be repeated."),
    "ignore_eos": click.option("--ignore-eos", is_flag=True, help="Keep generating after an end-of-sequence token."),
}
"""The sampling flags, by the names of their request fields."""


def sampling_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the sampling flags to a command. Omitted flags are None, so that the node's defaults apply."""
    for add in reversed(SAMPLING_OPTIONS.values()):
        command = add(command)
    return command
