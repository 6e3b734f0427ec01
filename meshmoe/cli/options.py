"""Options that several commands share."""

from __future__ import annotations

import copy
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click

from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import SOCKET_VARIABLE, at_home, default_socket_path, gguf_files, is_gguf, require_whole
from meshmoe.node.paths import find_model, needs_download, repository_of


class RenamedOption(click.Option):
    """An option whose first flag is shown in help. Its other flags are released spellings that still work."""

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        """Return the option's line in help, with the first flag only."""
        shown = copy.copy(self)
        shown.opts = self.opts[:1]
        return click.Option.get_help_record(shown, ctx)


def hidden_alias(command: click.Command, name: str) -> click.Command:
    """Return a command under a released name, which help does not list."""
    alias = copy.copy(command)
    alias.name = name
    alias.hidden = True
    return alias


class _Model(click.ParamType[Path]):
    """A model on this box: its directory, or the name by which it was fetched from a hub."""

    name = "model"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path:
        """See `find_model`; what is no model at first sight is refused before torch is imported to open it."""
        path = value if isinstance(value, Path) else find_model(value)
        if not path.exists():
            raise CheckpointError(
                f"{path} is not a directory: give the directory of a Hugging Face checkpoint, or a GGUF file"
            )
        if path.is_dir() and not (
            gguf_files(path) or any((path / name).exists() for name in ("config.json", "manifest.msgpack"))
        ):
            if (path / "adapter_config.json").exists():
                raise CheckpointError(f"{path} is an adapter, not a model: merge it into its base model first")
            raise CheckpointError(f"{path} has no config.json: give the directory of a Hugging Face checkpoint")
        _require_weights(path)
        return path


def _require_weights(path: Path) -> None:
    """Refuse what plainly has no weights; whoever opens the others looks closer."""
    if path.is_file():
        if not is_gguf(path) and path.suffix.lower() != ".gguf":
            raise CheckpointError(f"{path} is no GGUF file: give one, or the directory of a Hugging Face checkpoint")
        return
    if (path / "manifest.msgpack").exists() or gguf_files(path):
        return
    if not any(path.glob("*.safetensors*")):
        others = sorted(other.name for other in path.glob("*.bin"))
        hint = f"it has {others[0]}: save it again as safetensors" if others else "download the weights"
        raise CheckpointError(f"{path} has no safetensors; {hint}")
    for weights in path.glob("*.safetensors"):
        require_whole(weights)


MODEL = _Model()


class _ModelOrName(click.ParamType[Path | str]):
    """The same, or the name of a model that `meshmoe.cli.model_fetch.fetched` is to get."""

    name = "model"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path | str:
        """A path, or a name of the hub; also where the address of its page was copied."""
        name = value.strip() if isinstance(value, str) else ""
        return repository_of(name) if needs_download(name) else MODEL.convert(name or value, param, ctx)


MODEL_OR_NAME = _ModelOrName()


class _PathOption(click.Path):
    """A path, also where no shell has replaced its ``~``."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """See `at_home`."""
        return super().convert(at_home(value), param, ctx)


PATH, FILE = _PathOption(path_type=Path), _PathOption(path_type=Path, dir_okay=False)

Command = TypeVar("Command", bound=Callable[..., Any])


def socket_option(command: Command) -> Command:
    """``--socket PATH``: the parameter ``socket_path``, never None."""
    return click.option(
        "--socket",
        "socket_path",
        type=PATH,
        envvar=SOCKET_VARIABLE,
        default=default_socket_path,
        show_default=False,
        metavar="PATH",
        help=f"Unix socket of the node.  [${SOCKET_VARIABLE}; default: meshmoe/meshmoe.sock in $XDG_RUNTIME_DIR]",
    )(command)


def sampling_options(command: Command) -> Command:
    """The flags of sampling; absent ones are None, so that the node's defaults apply to them."""
    for option in reversed(
        (
            click.option(
                "--max-tokens",
                type=click.IntRange(1),
                metavar="N",
                help="Write N tokens at most.  [default: 256; of an answer to --chat, what fits]",
            ),
            click.option(
                "--temperature",
                type=click.FloatRange(0, 2),
                metavar="T",
                help="0 always takes the likeliest token.  [default: as the model's authors recommend]",
            ),
            click.option("--top-k", type=click.IntRange(0), metavar="K", help="Keep the K likeliest tokens."),
            click.option("--top-p", type=click.FloatRange(0, 1), metavar="P", help="Keep the likeliest share P."),
            click.option("--min-p", type=click.FloatRange(0, 1), metavar="P", help="Drop below P of the likeliest."),
            click.option("--repetition-penalty", type=click.FloatRange(0.01, 10), metavar="R"),
            click.option("--frequency-penalty", type=click.FloatRange(-2, 2), metavar="R"),
            click.option("--presence-penalty", type=click.FloatRange(-2, 2), metavar="R"),
            click.option("--seed", type=int, metavar="N", help="Makes sampling repeatable."),
            click.option("--stop", multiple=True, metavar="TEXT", help="End before this text; may be repeated."),
            click.option("--ignore-eos", is_flag=True, help="Go on past the end-of-text token."),
        )
    ):
        command = option(command)
    return command
