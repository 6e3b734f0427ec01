"""The flags of ``meshmoe join``, which take their defaults from the settings file."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

import click
from click.core import ParameterSource

from meshmoe.cli.options import PATH, REASONING, SAMPLING_OPTIONS, option, socket_option
from meshmoe.cli.settings.schema import checked_settings
from meshmoe.core.errors import ConfigError
from meshmoe.core.files import NO_SETTINGS_VARIABLE, settings_path
from meshmoe.state.settings import DEFAULT_PORT, QUEUE_MAX

type _Decorator = Callable[[Any], Any]
_DRY_RUN = object()

SAMPLING_DEFAULTS = (
    "temperature",
    "top_k",
    "top_p",
    "min_p",
    "repetition_penalty",
    "frequency_penalty",
    "presence_penalty",
)
"""The sampling parameters for which a node can have a default."""


class JoinCommand(click.Command):
    """A command with the flags of `join_options`, whose help lists them under headings."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write one section for each group of flags."""
        for heading, group in _GROUPS.items():
            options = click.command()(_decorated(lambda: None, group)).params
            with formatter.section(heading):
                formatter.write_dl([record for one in options if (record := one.get_help_record(ctx))])

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command. An error about a flag that the user has not typed names the settings file."""
        if ctx.params["new_mesh"] and ctx.get_parameter_source("peers") is ParameterSource.DEFAULT_MAP:
            ctx.params["peers"] = ()
            click.echo("--new-mesh overrides the setting peer: remove it with `meshmoe settings unset peer`", err=True)
        try:
            return super().invoke(ctx)
        except ConfigError as error:
            if keys := [key for key in keys_from_settings(ctx) if re.search(rf"--{key}(?![\w-])", str(error))]:
                raise ConfigError(f"{error} ({keys[0]} is set in {settings_path()})") from None
            raise


def dry_run(command: click.Command, values: dict[str, Any]) -> Any:
    """Let ``meshmoe join`` check the values of its parameters, and start nothing. Raises what a start would.

    Returns:
        The node's settings, and the path or the name to download of the model that it must open, if there is one.
    """
    with command.make_context("join", ["--no-settings"], default_map=values, obj=_DRY_RUN) as context:
        return click.Command.invoke(command, context)


def dry_run_with_flags(command: click.Command, flags: Sequence[str]) -> Any:
    """Do what `dry_run` does for a command line, which overrides the stored settings."""
    with command.make_context("join", list(flags), obj=_DRY_RUN) as context:
        return command.invoke(context)


def is_dry_run() -> bool:
    """Return whether the running command was called by `dry_run`."""
    return click.get_current_context().obj is _DRY_RUN


def keys_from_settings(context: click.Context) -> list[str]:
    """List the keys whose values a command has taken from the settings file."""
    options = context.command.params
    taken = [one for one in options if context.get_parameter_source(str(one.name)) is ParameterSource.DEFAULT_MAP]
    return [option.opts[-1 if len(option.opts[0]) == 2 else 0].removeprefix("--") for option in taken]


def join_parameters() -> list[click.Parameter]:
    """Return all flags of ``meshmoe join``, without importing the command."""
    return click.command()(join_options(lambda: None)).params


def _load_settings(context: click.Context, _option: click.Parameter, is_ignored: bool) -> None:
    if not is_ignored and not context.resilient_parsing:
        context.default_map = checked_settings(context.command.params)


def join_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add all flags of ``meshmoe join`` to a command."""
    return _decorated(command, [add for group in _GROUPS.values() for add in group])


def _decorated[Command: Callable[..., Any]](command: Command, options: Sequence[_Decorator]) -> Command:
    for add in reversed(options):
        command = add(command)
    return command


def _choice_option[Command: Callable[..., Any]](
    flag: str, choices: list[str], **settings: Any
) -> Callable[[Command], Command]:
    """Return an option whose default is the first of its choices."""
    return option(flag, type=click.Choice(choices), default=choices[0], **settings)


_GROUPS: dict[str, tuple[_Decorator, ...]] = {
    "Most used": (
        click.option(
            "--model",
            metavar="NAME|DIR",
            help="The model to serve: OWNER/NAME[:TAG] on Hugging Face, which is downloaded if needed, a local path, "
            "or a name from `meshmoe list`. A member follows its mesh if that has switched away from this model.",
        ),
        option(
            "--peer",
            "peers",
            multiple=True,
            metavar="TOKEN|ADDR",
            help="Join the mesh that this token is for. An address is enough for a former member or with --insecure.",
        ),
        click.option(
            "--http",
            metavar="HOST:PORT",
            help="Also serve the API and the web page on this TCP address. An address other than loopback needs an API "
            "key or --trust-network.",
        ),
        click.option(
            "--memory",
            metavar="SIZE",
            help="The most RAM for this node and all its models. It sizes them as on a machine with that much, "
            "whatever other nodes run there, and `show`, `doctor` and `plan` judge by it. A large request waits for "
            "memory, and gets a 429 if none is freed for 30 s.",
        ),
        click.option(
            "--context",
            metavar="TOKENS",
            help="The context to keep memory for, such as 32768 or 128k. Each machine pays for the layers that it "
            "computes.  [default: 64k if the weights still fit, and more if memory is spare]",
        ),
    ),
    "Starting": (
        click.option(
            "--name",
            metavar="NAME",
            help="This node's name, which must be unique in the mesh.  [default: the host name]",
        ),
        click.option(
            "--new-mesh",
            is_flag=True,
            help="Start a new mesh with a new key, and keep the old membership aside in the state directory. Give it "
            "once: in a service file it would start another mesh at every restart.",
        ),
        click.option(
            "--no-model",
            is_flag=True,
            help="Start without a shared model, and load models when requests name them. A node still serves the model "
            "of its mesh, or the one that `model use` has chosen.",
        ),
        click.option(
            "--no-settings",
            is_flag=True,
            is_eager=True,
            expose_value=False,
            envvar=NO_SETTINGS_VARIABLE,
            callback=_load_settings,
            help="Take no flags from `meshmoe settings`, as for a second node on this machine.",
        ),
    ),
    "API access": (
        click.option(
            "--api-key-file",
            type=PATH,
            metavar="FILE",
            help="Require the API key in the first line of FILE for requests to --http.  [default: $MESHMOE_API_KEY]",
        ),
        option(
            "--trust-network",
            "trusted_networks",
            multiple=True,
            metavar="NETWORK",
            help="Let machines in NETWORK, such as 192.168.1.0/24, run inference through --http without the API key.",
        ),
        option(
            "--cors-origin",
            "cors_origins",
            multiple=True,
            metavar="ORIGIN",
            help="Allow web pages from ORIGIN, such as https://chat.lan, to call --http. '*' allows all origins and "
            "needs an API key.",
        ),
        click.option(
            "--tls-cert", type=PATH, metavar="FILE", help="Serve HTTPS on --http, with this PEM certificate chain."
        ),
        click.option(
            "--tls-key", type=PATH, metavar="FILE", help="The certificate's private key, unless it is in the same file."
        ),
        option(
            "--served-model-name",
            "served_model_names",
            multiple=True,
            metavar="NAME",
            help="An additional model name that the API accepts.",
        ),
        click.option(
            "--images-from",
            multiple=True,
            metavar="PLACE",
            help="Allow requests to refer to images under this URL (https://HOST/) or directory. Can be repeated.",
        ),
        click.option(
            "--image-max-tokens",
            "image_tokens",
            type=click.IntRange(min=70),
            metavar="N",
            help="Scale images down to at most N tokens. More tokens keep finer detail, and take much longer to encode."
            "  [default: 1280, or the model's own limit if that is lower]",
        ),
        option(
            "--max-queue",
            "queue_max",
            type=click.IntRange(1, 4096),
            default=QUEUE_MAX,
            metavar="N",
            help="How many generation requests may wait in the queue.",
        ),
        click.option(
            "--allow-pull",
            is_flag=True,
            help="Let clients of a loopback --http address download, delete and switch models without an API key, as "
            "`ollama pull` does. A page from `meshmoe open` may always do that.",
        ),
        socket_option,
    ),
    "Defaults for requests that give none": (
        click.option("--system", "system_prompt", metavar="TEXT", help="The system prompt."),
        click.option("--reasoning", type=REASONING, help="Turn reasoning (thinking) off or on, or set its effort."),
        *(SAMPLING_OPTIONS[name] for name in SAMPLING_DEFAULTS),
    ),
    "Further models on this machine": (
        option(
            "--local-model",
            "local_models",
            multiple=True,
            metavar="PATH",
            help="A further model that requests may name, beside those from `meshmoe pull`.",
        ),
        click.option(
            "--local-memory",
            metavar="SIZE",
            help="Reserve this much memory for local models, which this node runs alone beside the mesh's model, and "
            "never use more. `off` disables them.  [default: whatever is free]",
        ),
        option(
            "--keep-alive",
            default="5m",
            metavar="DURATION",
            help="How long an idle model stays loaded, such as 30s or 1h. -1 keeps it until its memory is needed.",
        ),
        click.option(
            "--shared-keep-alive",
            metavar="DURATION",
            help="The same for the shared model, on all nodes. If several nodes have it, the longest counts.  "
            "[default: a model that --model or `model use` has named stays loaded]",
        ),
    ),
    "Memory and disk": (
        click.option(
            "--capacity",
            metavar="SIZE",
            help="Memory for this node's share of the weights (experts, or slices of a dense model): a size such as "
            "6GiB, or a fraction of them such as 40%.  [default: as much as fits in free memory]",
        ),
        _choice_option(
            "--weights",
            ["published", "8bit", "4bit"],
            help="Quantize float weights while loading them. 4bit applies to experts, and uses 8 bits for the other "
            "weights.",
        ),
        click.option(
            "--kv-cache",
            metavar="SIZE",
            help="Size of this node's KV cache, which all requests share. Use it instead of --context.",
        ),
        _choice_option(
            "--kv-cache-type",
            ["auto", "q8_0"],
            help="q8_0 quantizes the KV cache to 8 bits, so that twice as many tokens fit. All nodes must use the same "
            "type.",
        ),
        option(
            "--kv-cache-disk",
            default="4GiB",
            metavar="SIZE",
            help="Disk space for the KV cache of long prompts, so that prefix caching survives a restart. `off` "
            "disables it.",
        ),
        _choice_option(
            "--packed-copy",
            ["auto", "on", "off"],
            help="Whether a node with the model's files also keeps its weights on disk in packed form, for faster "
            "restarts and for paging. auto does without that for a downloaded model that fits in RAM, if it is "
            "small or the disk is short of space.",
        ),
        option(
            "--spare-experts",
            type=click.FloatRange(0),
            default=0.4,
            metavar="FACTOR",
            help="Disk space for experts that this node has received but no longer holds, relative to those that it "
            "holds. They save a transfer after a peer's crash.",
        ),
        click.option(
            "--state",
            type=PATH,
            metavar="DIR",
            help="Directory for this node's private key, the mesh's secret, fetched weights and the on-disk KV cache. "
            "Keep it private.",
        ),
        click.option(
            "--profile",
            metavar="FILE",
            help="Take the capacity and threads from a machine profile: a file, or one that `meshmoe show --profiles` "
            "lists.",
        ),
    ),
    "Speed": (
        _choice_option(
            "--device",
            ["auto", "cpu", "cuda", "vulkan"],
            help="Where to compute. auto uses a GPU if there is one, cpu never does, and cuda or vulkan requires one.",
        ),
        click.option(
            "--threads",
            type=click.IntRange(1, 1024),
            metavar="N",
            help="Number of compute threads. By default, up to one per physical core, as many as are fastest.",
        ),
        click.option(
            "--drafts",
            default="auto",
            metavar="MODE",
            help="Speculative decoding, which saves round trips and never changes the output: auto, off, lookup, "
            "or the number of draft tokens per pass.",
        ),
        click.option(
            "--draft-model",
            metavar="NAME|DIR",
            help="A small model of the same family that drafts tokens for the requests that this node receives. It is "
            "downloaded if needed.",
        ),
        _choice_option(
            "--groups",
            ["auto", "off", "always"],
            help="Tensor parallelism: wired CPU nodes compute the same layers together where that is faster. With "
            "'always' on all nodes, they do so even where it is slower.",
        ),
        click.option(
            "--spans/--no-spans",
            default=True,
            help="Use pipeline parallelism: the nodes that hold a range of layers compute all of it. With --no-spans, "
            "this node calls remote experts at every layer instead.",
        ),
        _choice_option(
            "--kv-sharing",
            ["on", "offer", "receive", "off"],
            help="Whether this node offers its KV cache to other nodes, receives theirs, or both (`on`). Copies spare "
            "a new prefill when a conversation moves or a node fails.",
        ),
        option(
            "--half-life",
            "demand_half_life_s",
            type=click.FloatRange(1.0, 1e7),
            default=600.0,
            metavar="SECONDS",
            help="Half-life of the usage statistics that decide where experts are placed. A shorter one adapts faster.",
        ),
    ),
    "Network": (
        click.option(
            "--listen",
            metavar="HOST:PORT",
            help=f"Listen for other nodes on this address.  [default: 0.0.0.0:{DEFAULT_PORT}, or loopback "
            "for a lone node in the background]",
        ),
        click.option(
            "--advertise", metavar="HOST", help="The address that other nodes should use, if it differs from --listen."
        ),
        click.option(
            "--discovery/--no-discovery",
            default=None,
            help="Look for a mesh, and announce this node, by multicast DNS.  [default: on, unless --listen is "
            "loopback]",
        ),
        _choice_option(
            "--membership",
            ["lan", "wan"],
            help="Timeouts for detecting failed nodes. wan tolerates slower links, but notices failures later.",
        ),
        click.option(
            "--allow-sleep",
            is_flag=True,
            help="Let this machine sleep when it is idle. By default it stays awake while it holds experts for other "
            "nodes and is on mains power.",
        ),
        click.option(
            "--spot-check",
            type=click.FloatRange(0, 1),
            default=0.0,
            metavar="RATE",
            help="Have a second node recompute this fraction of remote expert calls, and compare the results.",
        ),
        click.option(
            "--insecure", is_flag=True, help="Disable encryption and join tokens. Anyone who can connect is trusted."
        ),
    ),
    "Logging": (
        _choice_option(
            "--log-format",
            ["auto", "human", "json"],
            help="Format of the log. auto is human on a terminal, and JSON lines elsewhere.",
        ),
        click.option("-v", "--verbose", is_flag=True, help="Also log debug messages."),
    ),
    "For developers": (
        _choice_option(
            "--decode",
            ["auto", "lean", "generic"],
            help="Force a backend, for debugging: lean is the native backend, and generic is the transformers backend.",
        ),
        _choice_option(
            "--dtype",
            ["auto", "float32", "bfloat16", "float16"],
            help="The dtype for computation and for hidden states sent between nodes. All nodes must use the same one.",
        ),
        click.option(
            "--links",
            metavar="TOPOLOGY",
            help="Emulate this node's links as a topology file describes them. Needs no root.",
        ),
        click.option("--seed", type=int, metavar="N", help="Random seed for probe order and emulated jitter."),
    ),
}
"""The flags under their headings in ``--help``, the most used first."""
