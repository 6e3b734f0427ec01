"""What a node says in the join handshake about itself and its model. `meshmoe.node.handshake` carries the messages."""

from __future__ import annotations

from meshmoe import __version__
from meshmoe.core.errors import StartAgainError
from meshmoe.core.ids import NodeId
from meshmoe.loading.source import ModelSource
from meshmoe.mesh.switching.records import NAME_CHARS_MAX, NO_MODEL, Ledger
from meshmoe.network.network import Network
from meshmoe.node.table.shared import SharedDriver
from meshmoe.state.phase import Phase
from meshmoe.state.settings import NodeSettings
from meshmoe.transport.messages import Hello, Welcome


class Greetings:
    """Builds one node's hellos and welcomes."""

    def __init__(self, settings: NodeSettings, shared: SharedDriver, network: Network, generation: int) -> None:
        self._settings = settings
        self._shared = shared
        self._network = network
        self._generation = generation

    def hello(self, model: ModelSource | None) -> Hello:
        """Build this node's join request."""
        return Hello(
            node=self._settings.node,
            generation=self._generation,
            endpoints=self._network.endpoints,
            software=__version__,
            model_digest=model.manifest.model_digest if model is not None else None,
            weights=self._settings.rounding,
            ledger=self._ledger(),
        )

    def _ledger(self) -> Ledger | None:
        return self._shared.switcher.ledger if self._shared.switcher.ledger.latest is not None else None

    def welcome(self, hello: Hello, member: bool) -> Welcome | None:
        """Build the reply to a join request. Returns None while this node does not know its model."""
        if member:
            self._shared.switcher.receive(hello.ledger)
        source = self._shared.source
        own = self._shared.arrival.own
        wanted = self._shared.switcher.ledger.model
        if source is None and own is not None and hello.model_digest == own.manifest.model_digest:
            source = own  # both come back at once
        network = self._network
        if self._shared.phase == Phase.LEAVING:
            return None
        if source is None:
            return self._welcome_without_model(hello, network, member)
        manifest = source.manifest
        if wanted is not None and hello.model_digest == wanted.digest != manifest.model_digest:
            return None  # the sender has switched already, and this node answers once it has too
        if member and hello.model_digest not in (None, manifest.model_digest):
            if network.admission is not None:
                network.admission.met(NodeId(hello.node), hello.endpoints)
            if self.adopt_peer_model(network, NodeId(hello.node)):
                return None
        return Welcome(
            node=self._settings.node,
            generation=self._generation,
            endpoints=network.endpoints,
            software=__version__,
            model_digest=manifest.model_digest,
            model_name=source.name,
            manifest_bytes=len(manifest.encode()),
            weights=self._settings.rounding,
            arithmetic=network.basis.arithmetic if network.basis is not None else "",
            model_origin=source.origin,
            model_files=source.files,
            hub_name=source.hub_name[:NAME_CHARS_MAX],
            encoder_digest=source.announced_encoder_digest,
            ledger=self._ledger(),
        )

    def _welcome_without_model(self, hello: Hello, network: Network, member: bool) -> Welcome | None:
        """Reply for a mesh that shares no model. A member that brings one gets no reply, and this node takes it."""
        is_returning_too = member and self._shared.phase == Phase.JOINING and self._shared.arrival.may_lack_model
        brings_model = member and hello.model_digest is not None and not self._settings.insecure
        has_model = self._shared.switcher.ledger.model is not None or brings_model or has_peer_with_model(network)
        if has_model or not (self._shared.phase == Phase.IDLE or is_returning_too):
            return None
        return Welcome(
            node=self._settings.node,
            generation=self._generation,
            endpoints=network.endpoints,
            software=__version__,
            model_digest=NO_MODEL.digest,
            model_name=NO_MODEL.name,
            manifest_bytes=0,
            weights=self._settings.rounding,
            ledger=self._ledger(),
        )

    def adopt_peer_model(self, network: Network, node: NodeId) -> bool:
        """Restart to adopt another member's model, and return whether that happens. It does if this node was not given
        ``--model``, no other peer serves, and the mesh holds too little of the current model to answer a request."""
        others = [view for view in network.peers.serving().values() if view.info and view.info.state == "serving"]
        gives_way = (
            self._settings.model is None
            and self._shared.switcher.ledger.latest is None
            and self._shared.worker is not None
            and not others
            and bool(self._shared.worker.coverage.lacking())
        )
        if gives_way:
            if network.admission is not None:
                network.admission.security.write()  # keep that member's address for the restart
            network.stop(StartAgainError(f"{node} brings another model: this node starts again, to take that one"))
        return gives_way


def has_peer_with_model(network: Network) -> bool:
    """Return whether a present peer has a shared model."""
    return any(view.info and view.info.model_digest for view in network.peers.serving().values())
