"""The options of ``meshmoe join``, validated and with defaults filled in."""

from __future__ import annotations

import re
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import psutil

from meshmoe.chat.defaults import RequestDefaults
from meshmoe.core.config import Capacity, LinkShape
from meshmoe.core.ids import NodeId, node_id
from meshmoe.core.system import system
from meshmoe.core.token import Contact
from meshmoe.engine.speculative import AUTO, DraftMode

if TYPE_CHECKING:  # these are slow to import, which ``--help`` should not wait for
    from ipaddress import IPv4Network, IPv6Network
    from ssl import SSLContext

    from meshmoe.native.gpu import Device
    from meshmoe.transport.base import Emulation

QUEUE_MAX = 1024
"""The default of ``--max-queue``."""

DEFAULT_PORT = 7337
"""The control lane's port; the data and bulk lanes listen on the next two."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSettings:
    """The settings that a node is started with.

    Attributes:
        node: The node's name.
        peers: The nodes to join through, one per ``--peer``.
        listen: Host and control port. Port 0 picks three free ports; None prefers the default port.
        advertise: The host at which peers reach this node; None detects it.
        model: Checkpoint directory; None takes the mesh's model, or the bundled one to start a mesh.
        model_asked: ``--model`` as the user wrote it, which chooses the Modelfile of a file in Ollama's store.
        no_model: Whether it starts without a shared model, unless its mesh has one or has switched to one.
        capacity: Memory for experts; None uses what the machine can spare.
        threads: Compute threads.
        threads_max: If above ``threads``, the node uses up to this many where that is faster.
        kv_cache_bytes: Size of the KV cache for all requests; None to derive it from ``context_tokens``.
        context_tokens: The context to keep memory for; None for the default. See `meshmoe.memory.division`.
        kv_disk_bytes: Disk space for cached prefixes, which survive a restart; 0 turns that off.
        spare_share: Disk space for experts from peers that the node no longer holds, relative to those that it holds.
        packed_copy: Whether a node with the model's files also keeps its experts packed on disk. With ``auto``, a CPU
            node does so for a download only while they do not fit in RAM.
        kv_sharing: Whether the node offers its KV blocks to peers, receives theirs, or does both (``on``).
        decode: The backend (`load_model`): ``auto``, ``lean`` (native) or ``generic`` (transformers).
        drafts: The mode of speculative decoding.
        draft_model: The path of a model that drafts tokens for the models with its vocabulary.
        draft_warning: Why the ``--draft-model`` is off, if it could not be found or downloaded.
        weights: The format that unquantized weights are rounded to (`load_model`).
        kv_cache_type: The format that the KV cache is rounded to (`load_model`).
        device: Where to compute (`load_model`): ``auto``, ``cpu``, ``cuda``, ``vulkan`` or an opened GPU.
        dtype: ``auto`` (the checkpoint's own), ``float32``, ``bfloat16`` or ``float16``.
        socket_path: The local socket.
        http: Host and port of the API; None for the socket alone.
        api_key: The key that requests over TCP must send. With None, only loopback and trusted networks are served.
        trusted_networks: Networks whose machines may run inference without the key.
        tls: Makes the TCP port speak HTTPS.
        cors_origins: Origins of the web pages that may use the API.
        images_from: The locations from which requests may load images; see
            `meshmoe.api.prompt.files.image_files.parse_image_source`.
        image_tokens: The most tokens that an image may take; None for the default. See `VisionEncoder`.
        served_model_names: Further names under which the model is served.
        defaults: What the node fills in where a request says nothing, for every model that it runs.
        models_dir: The directory of downloaded models, which requests may name; None to offer none of them.
        local_models: The paths of further models that requests may name.
        ollama_dirs: The directories of Ollama's downloads, which requests may name too.
        lm_studio_dirs: The same for LM Studio.
        offers_hub_cache: Whether requests may name the language models in Hugging Face's cache.
        local_memory_bytes: The memory that is reserved for local models. None lets them use what is free, and 0 turns
            them off.
        keep_alive_s: How long an idle model stays loaded; may be infinite.
        shared_keep_alive_s: The same for the shared model. With None, one that the user has named stays loaded.
        is_private: Whether it is on loopback only until its owner invites a machine, and then listens everywhere.
        queue_max: The most generation requests that may wait in the queue.
        allow_pull: Whether clients on loopback may download and delete models without an API key.
        allow_sleep: Whether the machine may fall asleep while the node holds experts for its peers.
        state_dir: Directory for data that must survive a restart.
        cache_dir: Directory for data that can be recomputed.
        membership: Preset of the failure detector: ``lan`` or ``wan``.
        links: Links to emulate, by peer; empty for real ones.
        emulate: Creates the emulated links; required if there are any.
        links_file: The topology file that the links came from, which is reread on SIGHUP.
        spans: Whether to use pipeline parallelism, both sending layer ranges to peers and computing theirs.
        groups: Whether to use tensor parallelism where it is faster (``auto``), never, or ``always``.
        insecure: Whether to send without encryption and trust every node that connects.
        demand_half_life_s: Half-life of the node's expert usage counts. A shorter one adapts to a new workload sooner,
            but moves weights more often.
        spot_check: The fraction of the peers' expert outputs that is recomputed by another peer and compared.
        seed: Random seed for probe order and emulated jitter; None picks one.
    """

    node: NodeId
    peers: tuple[Contact, ...] = ()
    listen: tuple[str, int | None] = ("0.0.0.0", None)
    advertise: str | None = None
    model: Path | None = None
    capacity: Capacity | None = None
    threads: int = 1
    threads_max: int = 0
    kv_cache_bytes: int | None = None
    kv_disk_bytes: int = 0
    spare_share: float = 0.4
    kv_sharing: Literal["on", "offer", "receive", "off"] = "on"
    decode: Literal["auto", "lean", "generic"] = "auto"
    weights: Literal["published", "8bit", "4bit"] = "published"
    kv_cache_type: Literal["auto", "q8_0"] = "auto"
    drafts: DraftMode = AUTO
    draft_model: Path | None = None
    draft_warning: str = ""
    device: Device | str = "cpu"
    dtype: str = "auto"
    socket_path: Path
    http: tuple[str, int] | None = None
    api_key: str | None = field(default=None, repr=False)
    trusted_networks: tuple[IPv4Network | IPv6Network, ...] = ()
    tls: SSLContext | None = None
    cors_origins: tuple[str, ...] = ()
    images_from: tuple[str, ...] = ()
    image_tokens: int | None = None
    served_model_names: tuple[str, ...] = ()
    defaults: RequestDefaults = field(default_factory=RequestDefaults)
    models_dir: Path | None = None
    local_models: tuple[Path, ...] = ()
    ollama_dirs: tuple[Path, ...] = ()
    lm_studio_dirs: tuple[Path, ...] = ()
    offers_hub_cache: bool = False
    local_memory_bytes: int | None = None
    keep_alive_s: float = 300.0
    is_private: bool = False
    queue_max: int = QUEUE_MAX
    allow_pull: bool = False
    allow_sleep: bool = False
    state_dir: Path
    cache_dir: Path
    membership: str = "lan"
    links: Mapping[NodeId, LinkShape] = field(default_factory=dict)
    emulate: Emulation | None = None
    links_file: str | None = None
    spans: bool = True
    groups: Literal["auto", "off", "always"] = "auto"
    insecure: bool = False
    demand_half_life_s: float = 600.0
    spot_check: float = 0.0
    packed_copy: Literal["auto", "on", "off"] = "auto"
    seed: int | None = None
    context_tokens: int | None = None
    model_asked: str = ""
    no_model: bool = False
    shared_keep_alive_s: float | None = None

    @property
    def rounding(self) -> str:
        """The rounding options that all nodes of a mesh must share, written as they follow ``--weights``."""
        return self.weights if self.kv_cache_type == "auto" else f"{self.weights} --kv-cache-type {self.kv_cache_type}"


def default_node_name(host: str | None = None) -> NodeId:
    """Turn a host name, by default this machine's, into a valid node name."""
    name = re.sub(r"[^a-z0-9._-]", "-", (host or socket.gethostname()).split(".")[0].lower()).lstrip("._-")[:63]
    return node_id(name or "node")


# -- this machine's resources ------------------------------------------------------------------------------------------


def auto_threads() -> int:
    """Return the default number of compute threads: the physical (on a Mac, performance) cores less one."""
    return max(1, system.compute_cores() - 1)


def auto_threads_max() -> int:
    """Return the most compute threads that a node uses by default: one per core."""
    return system.compute_cores()


def rss_bytes() -> int:
    """Resident memory of this process."""
    rss: int = psutil.Process().memory_info().rss
    return rss
