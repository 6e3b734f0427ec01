"""Everything that ``meshmoe join`` was told, checked and with defaults filled in."""

from __future__ import annotations

import re
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import psutil

from meshmoe.core.config import Capacity, LinkShape, Profile
from meshmoe.core.ids import NodeId, node_id
from meshmoe.core.resources import cores, memory
from meshmoe.core.token import Contact
from meshmoe.engine.speculative import AUTO, DraftMode

if TYPE_CHECKING:  # it takes time to import, which whoever only asks for help should not wait for
    from meshmoe.native.gpu import Device
    from meshmoe.transport.base import Emulation

DEFAULT_PORT = 7337
"""The control lane's port; the data and bulk lanes listen on the next two."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSettings:
    """The settings that a node is started with.

    Attributes:
        node: Its name.
        peers: For each ``--peer`` whom to join through.
        listen: Host and control port; port 0 takes three free ones, None the default port, or free ones if it is taken.
        advertise: Host under which peers reach this node; None finds it out.
        model: Checkpoint directory; None takes the mesh's model, or the bundled one to start a mesh.
        capacity: For experts; None measures what the box can spare.
        threads: Compute threads.
        kv_cache_bytes: Room for the keys and values of all requests; None for the engine's default.
        kv_disk_bytes: What of them may be kept on disk, to go on from after a restart; 0 for nothing.
        decode: ``auto``, ``lean`` or ``generic``: how the model is computed (`load_model`).
        drafts: How tokens are guessed ahead.
        weights: What plain weights are rounded to (`load_model`).
        kv_cache_type: What keys and values are rounded to (`load_model`).
        device: Where to compute (`load_model`): ``auto``, ``cpu``, ``cuda`` or an opened card.
        dtype: ``auto`` (the checkpoint's own), ``float32``, ``bfloat16`` or ``float16``.
        socket_path: The local socket.
        http: Host and port of the API; None for the socket alone.
        api_key: What requests over TCP must bring; None asks for none, and then the port is loopback's.
        cors_origins: Of web pages that may use the API.
        images_from: Below which addresses requests may name pictures; see
            `meshmoe.api.prompt.image_files.parse_image_source`.
        served_model_names: What programs may call the model, beside its own name.
        state_dir: What outlives the node.
        cache_dir: What can be computed again.
        membership: Preset of the failure detector: ``lan`` or ``wan``.
        links: Links to emulate, by peer; empty for real ones.
        emulate: Makes them; needed where there are some.
        links_file: Where they came from, to be read again on demand.
        spans: Whether runs of layers are passed on to peers, and computed for them.
        insecure: Send in the clear, and believe everybody who connects.
        demand_half_life_s: Of what this node remembers of its own use: shorter follows a change of use sooner, and
            moves weights more often.
        spot_check: Share of the experts computed by peers that is computed once more by another one, and compared.
        seed: Of the node's own chance (probe order, jitter of emulated links); None draws one.
    """

    node: NodeId
    peers: tuple[Contact, ...] = ()
    listen: tuple[str, int | None] = ("0.0.0.0", None)
    advertise: str | None = None
    model: Path | None = None
    capacity: Capacity | None = None
    threads: int = 1
    kv_cache_bytes: int | None = None
    kv_disk_bytes: int = 0
    decode: Literal["auto", "lean", "generic"] = "auto"
    weights: Literal["published", "8bit", "4bit"] = "published"
    kv_cache_type: Literal["auto", "q8_0"] = "auto"
    drafts: DraftMode = AUTO
    device: Device | str = "cpu"
    dtype: str = "auto"
    socket_path: Path
    http: tuple[str, int] | None = None
    api_key: str | None = field(default=None, repr=False)
    cors_origins: tuple[str, ...] = ()
    images_from: tuple[str, ...] = ()
    served_model_names: tuple[str, ...] = ()
    state_dir: Path
    cache_dir: Path
    membership: str = "lan"
    links: Mapping[NodeId, LinkShape] = field(default_factory=dict)
    emulate: Emulation | None = None
    links_file: str | None = None
    spans: bool = True
    insecure: bool = False
    demand_half_life_s: float = 600.0
    spot_check: float = 0.0
    seed: int | None = None

    @property
    def rounding(self) -> str:
        """What a mesh has in common beside its model, as options of ``join`` say it behind ``--weights``."""
        return self.weights if self.kv_cache_type == "auto" else f"{self.weights} --kv-cache-type {self.kv_cache_type}"


def default_node_name(host: str | None = None) -> NodeId:
    """A host name, by default this box's, made usable."""
    name = re.sub(r"[^a-z0-9._-]", "-", (host or socket.gethostname()).split(".")[0].lower()).lstrip("._-")[:63]
    return node_id(name or "node")


def capacity_of(flag: Capacity | None, profile: Profile | None) -> Capacity | None:
    """The flag's, else the profile's."""
    if flag is not None or profile is None:
        return flag
    return profile.parsed_capacity()


# -- what this box can offer -------------------------------------------------------------------------------------------


MEMORY_SHARE = 0.8
"""The part of the memory that is free at start that experts may take: the rest is for KV caches, activations and the
box's other work."""


def auto_capacity_bytes(trunk_bytes: int) -> int:
    """Memory that experts may take on this box, once the trunk is in it."""
    return max(0, int(memory().available_bytes * MEMORY_SHARE) - trunk_bytes)


def auto_threads() -> int:
    """Compute threads: one a physical core, but one core is left to everything else where there are several."""
    allowed = cores()
    return max(1, min(psutil.cpu_count(logical=False) or allowed, allowed) - 1)


def rss_bytes() -> int:
    """Resident memory of this process."""
    rss: int = psutil.Process().memory_info().rss
    return rss
