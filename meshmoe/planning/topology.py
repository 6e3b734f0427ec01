"""Topology files (``topology/*.toml``) describe machines and their links, for emulated and predicted meshes.

They are read by ``meshmoe demo``, ``plan``, ``bench`` and ``join --links``. They are written and validated like
profiles (`meshmoe.core.config`). A link to an unknown node is also reported as a one-line error.
"""

from __future__ import annotations

import re
from itertools import combinations, count

import msgspec
import networkx as nx

from meshmoe.core.config import LinkShape, parse_capacity, read_toml
from meshmoe.core.errors import ConfigError
from meshmoe.core.ids import NodeId, node_id
from meshmoe.core.units import parse_machine_memory, parse_rate, parse_share
from meshmoe.planning.gpu_models import parse_gpu
from meshmoe.state.paths import read_data_file, shipped_names

LINK_PRESETS: dict[str, LinkShape] = {
    "lan": LinkShape(rtt_s=0.3e-3, rate_bytes_per_s=1e9 / 8),
    "edge": LinkShape(rtt_s=1.2e-3, rate_bytes_per_s=500e6 / 8),
    "wifi": LinkShape(rtt_s=5e-3, rate_bytes_per_s=100e6 / 8, jitter_s=1e-3),
    "wan": LinkShape(rtt_s=20e-3, rate_bytes_per_s=50e6 / 8),
}
"""``lan``: switched gigabit. ``edge``: the DanceMoE paper's rate. ``wifi``: one room away. ``wan``: two sites."""

_MACHINE_KEYS = ("ram", "gpu", "link", "memory_rate", "gpu_rate", "disk_rate")

_DURATION = re.compile(r"\s*(\d+(?:\.\d+)?)\s*(us|ms|s|min|h)\s*\Z", re.IGNORECASE)
_SECONDS = {"us": 1e-6, "ms": 1e-3, "s": 1.0, "min": 60.0, "h": 3600.0}


def parse_duration(text: str) -> float:
    """Read a duration such as ``1.2ms``, ``20 us`` or ``3s``; the result is in seconds.

    Raises:
        ConfigError: The text is not a duration.
    """
    match = _DURATION.match(text.replace("\N{MICRO SIGN}", "u").replace("\N{GREEK SMALL LETTER MU}", "u"))
    if match is None:
        raise ConfigError(f"{text!r} is not a duration: write it like 1.2ms, 20us or 3s")
    return float(match[1]) * _SECONDS[match[2].lower()]


class LinkTable(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One link as a topology file writes it: a preset, single values, or a preset with values changed."""

    preset: str | None = None
    rtt: str | None = None
    rate: str | None = None
    jitter: str | None = None
    loss: str | None = None

    def shape(self) -> LinkShape:
        """The link in SI units.

        Raises:
            ConfigError: Unknown preset, a value without a unit, or neither preset nor both rtt and rate.
        """
        base = LINK_PRESETS.get(self.preset.lower().replace("-", "")) if self.preset is not None else None
        if self.preset is not None and base is None:
            raise ConfigError(f"link preset {self.preset!r} is not known: use one of {', '.join(LINK_PRESETS)}")
        if base is None and (self.rtt is None or self.rate is None):
            raise ConfigError("a link needs a preset, or both rtt and rate")
        texts = {
            "rtt_s": (self.rtt, parse_duration),
            "rate_bytes_per_s": (self.rate, parse_rate),
            "jitter_s": (self.jitter, parse_duration),
            "loss": (self.loss, parse_share),
        }
        given = {name: parse(text) for name, (text, parse) in texts.items() if text is not None}
        if not 0 <= given.get("loss", 0) < 1:
            raise ConfigError(f"loss {self.loss!r} is out of range: 0% to less than 100%")
        return msgspec.structs.replace(base or LinkShape(rtt_s=0.0, rate_bytes_per_s=0.0), **given)


class LinkEntry(LinkTable, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A link between two named nodes."""

    between: tuple[str, str]


class TopologyNode(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A node of a topology file.

    Attributes:
        profile: The name of a file in ``nodes/``, without its extension.
        capacity: Overrides the profile's capacity.
        threads: Overrides the profile's thread count.
        domain: The kind of requests that this node mostly receives. ``meshmoe demo`` picks its prompts by it.
        ram: The machine's RAM, from which ``meshmoe plan`` derives its capacity.
        gpu: Its GPU; see `meshmoe.planning.gpu_models`.
        memory_rate, gpu_rate, disk_rate: Override the profile's rates.
        link: The preset by which it is connected. Two nodes get the slower of their presets.
        memory, vram: Other spellings of ``ram`` and ``gpu``.
    """

    profile: str | None = None
    capacity: str | None = None
    threads: int | None = None
    domain: str | None = None
    ram: str | None = None
    gpu: str | None = None
    memory_rate: str | None = None
    gpu_rate: str | None = None
    disk_rate: str | None = None
    link: str | None = None
    memory: str | None = None
    vram: str | None = None

    def __post_init__(self) -> None:
        if self.ram is not None and self.memory is not None:
            raise ValueError("ram and memory are the same setting: keep only ram")
        if self.memory is not None:
            msgspec.structs.force_setattr(self, "ram", self.memory)
        if self.vram is not None:
            msgspec.structs.force_setattr(self, "gpu", f"{self.gpu or ''} {self.vram}".strip())
        msgspec.structs.force_setattr(self, "memory", None)
        msgspec.structs.force_setattr(self, "vram", None)

    def check(self) -> None:
        """Raise `ConfigError` unless all values can be read."""
        if self.capacity is not None:
            parse_capacity(self.capacity)
        if self.threads is not None and self.threads < 1:
            raise ConfigError(f"threads must be at least 1, not {self.threads}")
        if self.ram is not None:
            parse_machine_memory(self.ram)
        if self.gpu is not None:
            parse_gpu(self.gpu)
        elif self.gpu_rate is not None and self.profile is None:
            raise ConfigError("gpu_rate needs gpu: add the GPU's memory, like gpu = '12GB'")
        for rate in (self.memory_rate, self.gpu_rate, self.disk_rate):
            if rate is not None and not parse_rate(rate):
                raise ConfigError(f"a rate must be above 0, not {rate}")
        if self.link is not None:
            LinkTable(preset=self.link).shape()


class TopologyFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A topology file as written; `parse_topology` checks it and gives a `Topology`.

    Attributes:
        description: A human-readable description.
        source: Where the numbers come from.
        default_link: The link of every pair that ``links`` does not name. Without it, such pairs are not linked,
            except that a file without ``links`` that gives a node's ``ram`` or ``link`` describes a LAN.
        nodes: The nodes by name, in the order in which they join.
        links: The links between specific pairs of nodes.
    """

    description: str = ""
    source: str = ""
    default_link: LinkTable | None = None
    nodes: dict[str, TopologyNode] = {}
    links: list[LinkEntry] = []


class Topology(msgspec.Struct, frozen=True, kw_only=True):
    """A checked topology: nodes in order, and the shape of every link, by unordered pair (names sorted)."""

    name: str
    description: str
    nodes: dict[NodeId, TopologyNode]
    links: dict[tuple[NodeId, NodeId], LinkShape]

    def links_of(self, node: NodeId) -> dict[NodeId, LinkShape]:
        """The links of one node, by the other end."""
        return {(b if a == node else a): shape for (a, b), shape in self.links.items() if node in (a, b)}


def parse_topology(text: str, where: str) -> Topology:
    """Read and check a topology file.

    Args:
        text: TOML.
        where: The file's name, for messages; its stem becomes the topology's name.

    Raises:
        ConfigError: One line that names file, key and what to do.
    """
    raw: TopologyFile = read_toml(text, where, TopologyFile)
    if not raw.nodes:
        raise ConfigError(f"{where}: a topology needs at least one node: add [nodes.NAME]")
    try:
        names = [node_id(name) for name in raw.nodes]
        for name, node in raw.nodes.items():
            try:
                node.check()
            except ConfigError as error:
                raise ConfigError(f"{error} (in [nodes.{name}])") from None
        links = _default_links(raw, names)
        for entry in raw.links:
            for end in entry.between:
                if end not in raw.nodes:
                    raise ConfigError(f"link between {entry.between[0]} and {entry.between[1]}: no node {end!r}")
            if entry.between[0] == entry.between[1]:
                raise ConfigError(f"link between {entry.between[0]} and itself")
            links[_pair(NodeId(entry.between[0]), NodeId(entry.between[1]))] = entry.shape()
    except ConfigError as error:
        raise ConfigError(f"{where}: {error}") from None
    stem = where.replace("\\", "/").rsplit("/", 1)[-1].removesuffix(".toml")
    return Topology(
        name=stem,
        description=raw.description,
        nodes={NodeId(name): node for name, node in raw.nodes.items()},
        links=links,
    )


def _default_links(raw: TopologyFile, names: list[NodeId]) -> dict[tuple[NodeId, NodeId], LinkShape]:
    """Return the links that ``default_link`` and the nodes' own ``link`` give, before ``links`` overrides them."""
    default = raw.default_link
    if default is None and not raw.links and any(node.ram or node.link for node in raw.nodes.values()):
        default = LinkTable(preset="lan")
    default_shape = None if default is None else default.shape()
    own = {
        name: LinkTable(preset=node.link).shape() if node.link else default_shape for name, node in raw.nodes.items()
    }
    links = {}
    for a, b in combinations(names, 2):
        if shapes := [shape for shape in (own[a], own[b]) if shape is not None]:
            links[_pair(a, b)] = max(shapes, key=lambda shape: shape.rtt_s)
    return links


def parse_machine(text: str) -> TopologyNode:
    """Read a machine from ``--add``: a profile's name, or keys of a node such as ``ram=32GB,gpu=RTX 4070,link=wifi``.

    Raises:
        ConfigError: A key or a value is wrong, or the machine's memory is not given.
    """
    profiles = shipped_names("nodes")
    values = dict[str, str]()
    for part in filter(None, map(str.strip, text.split(","))):
        key, has_value, value = part.partition("=")
        key, value = (key.strip().lower(), value.strip(" \"'")) if has_value else ("profile", part.lower())
        if key not in (*_MACHINE_KEYS, "profile") or (key == "profile" and value not in profiles):
            raise ConfigError(
                f"--add: {part!r:.60} is not known: give {', '.join(_MACHINE_KEYS)} like ram=32GB,link=wifi, "
                f"or one of {', '.join(profiles)}"
            )
        if key in values:
            raise ConfigError(f"--add: {key} is given twice: use one --add for each machine")
        values[key] = value
    if not values.keys() & {"ram", "profile"}:
        raise ConfigError("--add: the machine's memory is missing: write it like ram=32GB,gpu=RTX 4070")
    node = msgspec.convert(values, TopologyNode)
    try:
        node.check()
    except ConfigError as error:
        raise ConfigError(f"--add: {error}") from None
    return node


def with_machine(topology: Topology, node: TopologyNode) -> Topology:
    """Add a node called ``new`` beside the first one. To each other node, it has the slower of their two links."""
    names = (NodeId(f"new-{number}" if number > 1 else "new") for number in count(1))
    name = next(name for name in names if name not in topology.nodes)
    own = LinkTable(preset=node.link or "lan").shape()
    first_links = topology.links_of(next(iter(topology.nodes), name))
    links = {
        _pair(name, other): max(own, first_links.get(other, own), key=lambda shape: shape.rtt_s)
        for other in topology.nodes
    }
    return msgspec.structs.replace(topology, nodes=topology.nodes | {name: node}, links=topology.links | links)


def _pair(a: NodeId, b: NodeId) -> tuple[NodeId, NodeId]:
    return (a, b) if a <= b else (b, a)


def emulated_links(topology: str | None, node: NodeId) -> dict[NodeId, LinkShape]:
    """The links that a topology file, or the name of one, gives a node; none without a file.

    Raises:
        ConfigError: It cannot be read, or does not have the node.
    """
    if topology is None:
        return {}
    parsed = parse_topology(*read_data_file("topology", topology, "--links"))
    if node not in parsed.nodes:
        raise ConfigError(f"--links: {parsed.name} has no node {node}: it has {', '.join(parsed.nodes)}")
    return parsed.links_of(node)


def links_of(topology: Topology) -> nx.Graph[NodeId]:
    """Return a topology's graph, without machine attributes. A link's mean jitter, each way, is half its maximum."""
    graph: nx.Graph[NodeId] = nx.Graph()
    graph.add_nodes_from(topology.nodes)
    for (a, b), link in topology.links.items():
        graph.add_edge(a, b, rtt_s=link.rtt_s + link.jitter_s, rate_bytes_per_s=link.rate_bytes_per_s)
    return graph
