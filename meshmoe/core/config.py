"""Readers for the TOML files that users write: machine profiles (``nodes/*.toml``), topologies and the settings file.

Quantities are written with their unit (``"5GiB"``, ``"500Mbit/s"``, ``"1.2ms"``, ``"40%"``). The whole file is
validated, and an unknown key or a missing unit causes a one-line error.
"""

from __future__ import annotations

import difflib
import re
import tomllib
from collections.abc import Iterator
from typing import Any

import msgspec

from meshmoe.core.errors import ConfigError
from meshmoe.core.nesting import DEPTH_MAX, NestingError, check_value
from meshmoe.core.units import parse_machine_memory, parse_rate, parse_share, parse_size


class Capacity(msgspec.Struct, frozen=True):
    """The memory that a node may use for experts, either in bytes or as a share of the model's routed experts."""

    size_bytes: int | None = None
    share: float | None = None

    def resolve(self, expert_bytes_total: int) -> int:
        """The capacity in bytes for a model whose routed experts take ``expert_bytes_total``."""
        if self.size_bytes is not None:
            return self.size_bytes
        assert self.share is not None
        return round(self.share * expert_bytes_total)


def parse_capacity(text: str) -> Capacity:
    """Read a capacity: a size (``400MiB``) or a share of the model's experts (``40%``).

    Raises:
        ConfigError: It is neither.
    """
    if text.strip().endswith("%"):
        return Capacity(share=parse_share(text))
    try:
        return Capacity(size_bytes=parse_size(text))
    except ConfigError:
        raise ConfigError(f"capacity {text!r}: write a size like 400MiB or a share of the experts like 40%") from None


class Profile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A description of a machine. Its values override what a running node measures.

    Attributes:
        description: A description for people.
        source: Where the numbers come from.
        memory: The machine's RAM, or its accelerator's memory if it has no other.
        capacity: The memory that experts may use.
        threads: Compute threads.
        memory_rate: Read bandwidth of that memory.
        gpu: GPU memory that experts may use, as a part of ``capacity``.
        gpu_rate: Read bandwidth of the GPU's memory.
        disk_rate: Read bandwidth of the disk that holds the checkpoint.
        power: Watts under load, for information only.
        unified: Whether the GPU's memory is the machine's RAM.
    """

    description: str = ""
    source: str = ""
    memory: str | None = None
    capacity: str | None = None
    threads: int | None = None
    memory_rate: str | None = None
    gpu: str | None = None
    gpu_rate: str | None = None
    disk_rate: str | None = None
    power: int | None = None
    unified: bool = False
    # Users' stored profiles may have these names for the two keys of the GPU.
    card: str | None = None
    card_rate: str | None = None

    def __post_init__(self) -> None:
        for current, earlier in (("gpu", "card"), ("gpu_rate", "card_rate")):
            if (value := getattr(self, earlier)) is None:
                continue
            if getattr(self, current) not in (None, value):
                raise ValueError(f"{current} and {earlier} are the same setting: keep only {current}")
            msgspec.structs.force_setattr(self, current, value)
            msgspec.structs.force_setattr(self, earlier, None)

    @property
    def memory_bytes(self) -> int | None:
        """``memory`` in bytes."""
        return None if self.memory is None else parse_machine_memory(self.memory)

    @property
    def memory_rate_bytes_per_s(self) -> float | None:
        """``memory_rate`` in bytes/s."""
        return None if self.memory_rate is None else parse_rate(self.memory_rate)

    @property
    def gpu_bytes(self) -> int:
        """``gpu`` in bytes."""
        return 0 if self.gpu is None else parse_size(self.gpu)

    @property
    def gpu_rate_bytes_per_s(self) -> float | None:
        """``gpu_rate`` in bytes/s."""
        return None if self.gpu_rate is None else parse_rate(self.gpu_rate)

    @property
    def disk_rate_bytes_per_s(self) -> float | None:
        """``disk_rate`` in bytes/s."""
        return None if self.disk_rate is None else parse_rate(self.disk_rate)

    def parsed_capacity(self) -> Capacity | None:
        """Return ``capacity`` parsed, or None if it is not set."""
        return None if self.capacity is None else parse_capacity(self.capacity)


class LinkShape(msgspec.Struct, frozen=True, kw_only=True):
    """The properties of a network link, which are the same in both directions.

    Attributes:
        rtt_s: Round trip of a small message on the idle link; each direction takes half.
        rate_bytes_per_s: Bandwidth of each direction.
        jitter_s: Largest extra one-way delay, drawn uniformly for every message.
        loss: Probability that a packet is lost and retransmitted.
    """

    rtt_s: float
    rate_bytes_per_s: float
    jitter_s: float = 0.0
    loss: float = 0.0


_TYPOGRAPHIC = str.maketrans({"\N{NO-BREAK SPACE}": " "} | dict.fromkeys("\u201c\u201d\u201e", '"'))
"""Undoes the typographic spaces and quotes that web pages and word processors introduce."""

_DEEP_KEY = re.compile(rf"""(?:\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){{{DEPTH_MAX}}}""")
"""A dotted key with too many parts, for which Python 3.12's parser takes quadratic time and memory."""


def _parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML. Raises `tomllib.TOMLDecodeError` or `NestingError`."""
    if _DEEP_KEY.search(text):
        raise NestingError
    try:
        data = tomllib.loads(text)
    except RecursionError:  # tomllib has no other signal, and gives this one only far beyond the limit.
        raise NestingError from None
    check_value(data)
    return data


def read_toml(text: str, where: str, cls: type[Any]) -> Any:
    """Parse a user-written TOML file into a struct.

    ``where`` names the file in messages.

    Raises:
        ConfigError: One line that names file, key and what to do.
    """
    try:
        data = _parse_toml(text)
    except NestingError as error:
        raise ConfigError(f"{where}: {error}: flatten it") from None
    except tomllib.TOMLDecodeError as error:
        try:
            data = _parse_toml(text.translate(_TYPOGRAPHIC))
        except (tomllib.TOMLDecodeError, NestingError):
            raise ConfigError(f"{where}: not valid TOML: {error}") from None
    try:
        return msgspec.convert(_as_text(data), cls, strict=False)
    except msgspec.ValidationError as error:
        raise ConfigError(f"{where}: {_explain(str(error), cls, data)}") from None


def _as_text(value: Any) -> Any:
    """Turn all scalars except booleans into stripped strings, so that ``4``, ``"4"`` and ``"4 "`` are equivalent."""
    if isinstance(value, dict):
        return {key: _as_text(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [_as_text(inner) for inner in value]
    return value if isinstance(value, bool) else str(value).strip()


def _explain(message: str, cls: type[Any], data: dict[str, Any]) -> str:
    """Reword a msgspec error. For an unknown key, suggest the nearest one that its own table takes."""
    head, _, path = message.partition(" - at `$")
    place = path.rstrip("`").strip(".")
    if head.startswith("Object contains unknown field"):
        for key, table, known in _unknown_keys(msgspec.inspect.type_info(cls), data, ""):
            near = difflib.get_close_matches(key, known, 1)
            hint = f"did you mean {near[0]!r}?" if near else f"known keys: {', '.join(known)}"
            return f"unknown key {key!r}{table and f' in {table[1:]}'}: {hint}"
    return f"{head[0].lower()}{head[1:]}{place and f' in {place}'}"


def _unknown_keys(kind: msgspec.inspect.Type, value: Any, path: str) -> Iterator[tuple[str, str, list[str]]]:
    """Yield each key that its table does not take, with the table's path and the keys that it does take."""
    match kind, value:
        case msgspec.inspect.UnionType(types=types), _:
            for one in types:
                yield from _unknown_keys(one, value, path)
        case msgspec.inspect.ListType(item_type=item), list():
            for index, inner in enumerate(value):
                yield from _unknown_keys(item, inner, f"{path}[{index}]")
        case msgspec.inspect.DictType(value_type=item), dict():
            for key, inner in value.items():
                yield from _unknown_keys(item, inner, f"{path}.{key}")
        case msgspec.inspect.StructType(fields=fields), dict():
            known = {field.encode_name: field.type for field in fields}
            for key, inner in value.items():
                if key in known:
                    yield from _unknown_keys(known[key], inner, f"{path}.{key}")
                else:
                    yield key, path, sorted(known)


def parse_profile(text: str, where: str) -> Profile:
    """Read and check a profile in TOML. ``where`` names the file in messages.

    Raises:
        ConfigError: One line that names file, key and what to do.
    """
    profile: Profile = read_toml(text, where, Profile)
    try:
        _ = profile.memory_bytes, profile.memory_rate_bytes_per_s, profile.disk_rate_bytes_per_s
        if (profile.gpu_rate_bytes_per_s is None) != (not profile.gpu_bytes):
            raise ConfigError("gpu and gpu_rate need each other")
        profile.parsed_capacity()
    except ConfigError as error:
        raise ConfigError(f"{where}: {error}") from None
    if profile.threads is not None and profile.threads < 1:
        raise ConfigError(f"{where}: threads must be at least 1, not {profile.threads}")
    return profile


# -- the settings file -------------------------------------------------------------------------------------------------

_STATEMENT = re.compile(r"""\s*["']?([^\s=:"']*)["']?\s*(=?)\s*(.*)""")


class Setting(msgspec.Struct, frozen=True):
    """One statement of the settings file.

    Attributes:
        key: Its key, as `setting_key` returns it.
        lines: The indices of the lines that it takes.
        value: Its value. Numbers are given as text, as they are on a command line.
        problem: Why it has no usable value, and what to do; empty if it has one.
    """

    key: str
    lines: range
    value: str | bool | list[str] = ""
    problem: str = ""


def setting_key(text: str) -> str:
    """Normalize a key, so that ``kv-cache``, ``--kv-cache`` and ``KV_CACHE`` are the same."""
    return text.strip().lower().replace("_", "-").lstrip("-")


_RENAMED_KEYS = {"pictures-from": "images-from"}
"""The keys that stored settings may still have, with their present names."""

_RENAMED_VALUES = {("drafts", "serial"): "auto"}
"""Likewise for values, by key."""


def parse_settings(text: str) -> list[Setting]:
    """Split a TOML file without tables into its statements.

    Each is parsed by itself. A mistake can therefore be reported with its key, does not hide the other settings, and
    one statement can be replaced without losing the comments around it.
    """
    lines = text.split("\n")
    found: list[Setting] = []
    at = 0
    while at < len(lines):
        if not lines[at].strip() or lines[at].lstrip().startswith("#"):
            at += 1
            continue
        setting = _statement(lines, at)
        if earlier := [one for one in found if one.key == setting.key]:
            problem = f"is already set in line {earlier[0].lines.start + 1}: keep one, or write a list like ['a', 'b']"
            setting = msgspec.structs.replace(setting, problem=problem)
        found.append(setting)
        at = setting.lines.stop
    return found


def _statement(lines: list[str], first: int) -> Setting:
    match = _STATEMENT.match(lines[first])
    assert match is not None
    name, equals, start = match.groups()
    key = setting_key(name) or lines[first].strip()
    key = _RENAMED_KEYS.get(key, key)
    own_line = range(first, first + 1)
    if key.startswith("["):
        return Setting(key, own_line, problem="starts a table, but this file has none: remove the line")
    if not equals or not name or not start.partition("#")[0].strip():
        return Setting(key, own_line, problem="has no value: write the line as KEY = 'VALUE'")
    may_continue = start.startswith(('"""', "'''", "["))
    for end in range(first + 1, (len(lines) if may_continue else first + 1) + 1):
        source = "\n".join([f"value = {start}", *lines[first + 1 : end]])
        for spelling in (source, source.translate(_TYPOGRAPHIC)):
            try:
                return _checked(key, range(first, end), _parse_toml(spelling)["value"], source)
            except NestingError as error:
                problem = f"cannot be read, because {error}: write the line as KEY = 'VALUE'"
                return Setting(key, range(first, end), problem=problem)
            except tomllib.TOMLDecodeError:
                continue
    return Setting(key, own_line, problem="is not valid TOML: put text in single quotes, as in KEY = 'VALUE'")


def _checked(key: str, lines: range, value: Any, source: str) -> Setting:
    items = value if isinstance(value, list) else [value]
    if any(isinstance(item, dict | list) for item in items):
        return Setting(key, lines, problem="cannot be a table or a nested list: write the line as KEY = 'VALUE'")
    texts = [str(item).strip() for item in items]
    if not all(texts):
        return Setting(key, lines, problem="is empty: give a value, or remove the line")
    is_path = key != "system" and re.search(r'[=[,]\s*"([A-Za-z]:|~|\\)\\', source) is not None
    if is_path and not all(text.isprintable() for text in texts):  # "D:\temp" is valid TOML, but has a tab
        return Setting(key, lines, problem="has backslashes in double quotes: use single quotes, as in 'D:\\models'")
    if isinstance(value, list):
        return Setting(key, lines, texts)
    return Setting(key, lines, value if isinstance(value, bool) else _RENAMED_VALUES.get((key, texts[0]), texts[0]))
