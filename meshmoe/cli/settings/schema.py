"""The keys of the settings file, which are the flags of ``meshmoe join`` and `PLACES`, and the values they take."""

from __future__ import annotations

import difflib
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import click

from meshmoe.api.http.lan import parse_network
from meshmoe.api.http.listeners import parse_http_address, parse_origin
from meshmoe.cli.options import PATH
from meshmoe.core.config import parse_capacity
from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.files import at_home, read_settings, setting_error
from meshmoe.core.ids import node_id
from meshmoe.core.token import parse_address, parse_peer
from meshmoe.core.units import parse_keep_alive_s, parse_memory_size, parse_size, parse_tokens
from meshmoe.engine.speculative import parse_draft_mode

PLACES = ("storage", "ollama-models")
"""The keys that no flag sets, because all commands must agree on them."""

MAY_BE_PATHS = ("model", "draft-model", "local-model", "profile", "links", "images-from")
"""The keys that take either a path or a name."""

_ONCE_ONLY = ("new-mesh", "no-settings")

_PARSERS: dict[str, Callable[[str], object]] = {
    "capacity": parse_capacity,
    "context": parse_tokens,
    "cors-origin": lambda text: parse_origin(text, keyed=True),
    "drafts": parse_draft_mode,
    "http": lambda text: parse_http_address(text, keyed=True),
    "keep-alive": parse_keep_alive_s,
    "kv-cache": parse_memory_size,
    "kv-cache-disk": lambda text: text == "off" or parse_size(text),
    "listen": lambda text: parse_address(text, "--listen", port_min=0),
    "local-memory": lambda text: text == "off" or parse_size(text),
    "memory": parse_size,
    "name": node_id,
    "peer": parse_peer,
    "trust-network": parse_network,
}
"""The checks for the flags that click takes as plain text. `meshmoe join` checks whether they fit together."""


def options_by_key(flags: Iterable[click.Parameter]) -> dict[str, click.Option]:
    """Return the options that the settings file may give, from the parameters of ``meshmoe join``."""
    options = {place: click.Option([f"--{place}"], type=PATH) for place in PLACES}
    for option in flags:
        if isinstance(option, click.Option) and option.expose_value:
            options |= {flag[2:]: option for flag in option.opts if flag.startswith("--")}
    return {key: option for key, option in options.items() if key not in _ONCE_ONLY}


def option_for(key: str, options: Mapping[str, click.Option]) -> click.Option:
    """Return a key's option. Raises `ConfigError`, whose message reads on after the key."""
    if key in options:
        return options[key]
    if key in _ONCE_ONLY:
        raise ConfigError(f"would apply at every start: give --{key} on the command line instead")
    if (positive := key.removeprefix("no-")) in options and options[positive].is_flag:
        raise ConfigError(f"is not a setting: write {positive} = false")
    near = difflib.get_close_matches(key, options, 1)
    hint = f"did you mean {near[0]}?" if near else "the keys are the flags in `meshmoe join --help`"
    raise ConfigError(f"is not a setting: {hint}")


def checked_value(key: str, value: str | bool | list[str], option: click.Option) -> Any:
    """Convert a setting's value as its flag does. Raises `ConfigError`, whose message reads on after the key."""
    if isinstance(value, list) and not option.multiple:
        raise ConfigError("takes one value, not a list")
    if isinstance(value, bool) and not option.is_flag:
        raise ConfigError("takes a value in quotes, not true or false")
    converted = []
    for one in value if isinstance(value, list) else [value]:
        if option.type is PATH and not at_home(str(one)).is_absolute():  # a service starts in another directory
            raise ConfigError("must be an absolute path, or start with ~")
        try:
            converted.append(option.type.convert(one, None, None))
            if key in _PARSERS:
                _PARSERS[key](str(one))
        except (click.BadParameter, MeshmoeError) as error:
            raise ConfigError(f"has an invalid value: {error}") from None
        if isinstance(converted[-1], float) and not math.isfinite(converted[-1]):
            raise ConfigError(f"has an invalid value: {one} is not a finite number")
    return converted if option.multiple else converted[0]


def checked_settings(flags: Iterable[click.Parameter]) -> dict[str, Any]:
    """Check the whole settings file, and return its values for the parameters of ``meshmoe join``, by their names.

    Raises:
        ConfigError: One line that names the file, the line and the key.
    """
    options = options_by_key(flags)
    values = {}
    for setting in read_settings():
        if setting.problem:
            raise setting_error(setting, setting.problem)
        try:
            option = option_for(setting.key, options)
            value = checked_value(setting.key, setting.value, option)
        except ConfigError as error:
            raise setting_error(setting, str(error)) from None
        if setting.key not in PLACES:
            values[str(option.name)] = value
    return values
