"""Chooses the model that a node brings, at its start and after each switch, and finds the mesh with it."""

from __future__ import annotations

import dataclasses
import logging
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import trio

from meshmoe.core.errors import CheckpointError, JoinError, MeshmoeError
from meshmoe.core.files import model_path
from meshmoe.core.ids import NodeId
from meshmoe.core.token import Contact
from meshmoe.library.finding import DIGEST_CHARS, paths_of
from meshmoe.library.history import Choice, log_following, log_using_peers
from meshmoe.library.places import find_named, list_copies, modelfile_named
from meshmoe.loading.source import ModelSource, Progress, open_last_model, open_model
from meshmoe.mesh.membership.events import Learned
from meshmoe.mesh.switching.machine import ModelChosen
from meshmoe.mesh.switching.records import NO_MODEL, FileDigests, ModelRef
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.files.local import is_store
from meshmoe.network.compatibility import require_same_release
from meshmoe.network.network import Network
from meshmoe.network.returning import is_returning, knows_members, remember_join
from meshmoe.network.roster_driver import last_mesh_model
from meshmoe.node.handshake import JoinClient, NoAnswerError, RefusedError, contact_of, former_members, rejoin
from meshmoe.node.switch.downloading import adopt_download
from meshmoe.node.switch.driver import SwitchDriver
from meshmoe.sharing.weights.fetching import model_of_mesh
from meshmoe.state.paths import download_dirs, store_for
from meshmoe.state.settings import NodeSettings
from meshmoe.transport.messages import PROTOCOL_VERSION, Hello, Welcome

logger = logging.getLogger(__name__)

COME_BACK_EVERY_S = 2.0
"""Interval at which a node that needs its mesh for the model checks whether a member is reachable."""

type BuildHello = Callable[[ModelSource | None], Hello]
type LastRun = Callable[[NodeSettings], Any]
"""Finds the model that was run last; see `meshmoe.node.local.usage.last_run`."""


class TryAgainError(JoinError):
    """The node cannot get the mesh's model now, but a later attempt may."""


class Arrival:
    """Brings a node to one model of its mesh.

    Attributes:
        own: The model that the node would serve without a mesh; None if its weights must come from one.
        may_lack_model: Whether the node runs without a shared model, unless a member has one.
        peers: The addresses to greet besides those in the member list.
        welcome: The reply to its greeting; None if it starts alone, or has had no need to greet.
        is_member: Whether the node starts in its own mesh, and is not joining another one.
        has_opened: Whether `own` has been chosen.
        has_greeted: Whether `greet` has returned.
        waits_for: What the node is waiting for, as part of a sentence; empty if it is not.
    """

    def __init__(self, settings: NodeSettings, switcher: SwitchDriver, last_run: LastRun = lambda _: None) -> None:
        """Create the arrival of a process that has just started. `open_first_model` must follow."""
        self._last_run = last_run
        self._settings = settings
        self._switcher = switcher
        self.own: ModelSource | None = None
        self.may_lack_model = False
        self.peers: Sequence[Contact] = settings.peers
        self.welcome: Welcome | None = None
        self.is_member = True
        self.has_opened = False
        self.has_greeted = False
        self.waits_for = ""
        self._is_first = True
        self._is_connected = False
        """Whether the node has found its mesh on this network before, so that it greets only to learn of a model."""
        self._has_arrived = False
        self._is_foreign = False
        """Whether ``--model`` names a model that this node has never served with its mesh. Such a node does not follow
        the mesh to another model: it is welcomed or refused."""
        self._has_company = False
        self._has_reappeared = False
        """Whether the files of the mesh's model have been tried again, which is done only once."""
        self._last_digest: str | None = None

    @property
    def _wanted(self) -> ModelRef | None:
        return self._switcher.ledger.model

    # -- the model that the node brings --------------------------------------------------------------------------------

    async def open_first_model(
        self, last_digest: str | None, progress: Progress, *, is_member: bool, has_company: bool
    ) -> None:
        """Open the model of ``--model``, else the one that the mesh has switched to, or else the last one.

        Only a node that has never had a model starts with the bundled one, and only without ``--no-model``.

        Args:
            last_digest: The model in the custody file, if there is one.
            progress: Receives the progress of computing digests.
            is_member: See the attribute.
            has_company: Whether the node's mesh has other members.

        Raises:
            CheckpointError: The model is missing or not usable, and no peer can supply it.
            JoinError: The mesh serves it without the Modelfile that its name has.
        """
        await self._open_first(last_digest, progress, is_member=is_member, has_company=has_company)
        self.has_opened = True

    async def _open_first(
        self, last_digest: str | None, progress: Progress, *, is_member: bool, has_company: bool
    ) -> None:
        settings = self._settings
        switcher = self._switcher
        self.is_member = is_member
        self._has_company = has_company
        is_alone = not has_company and not settings.peers
        last_digest = self._restore_choice(last_digest, is_alone=is_alone)
        if last_digest is None and is_alone:  # it may have been killed before it had claimed any expert
            last_digest = next((known.ref.digest for known in switcher.files.history.models[-1:] if known.path), None)
        self._last_digest = last_digest
        if not is_member or (is_alone and switcher.ledger.model_digest == NO_MODEL.digest):
            switcher.forget_ledger()
        wanted = self._wanted
        if settings.model is None and wanted is None and is_member:
            self.may_lack_model = await self._starts_without_model(is_alone=is_alone)
            if is_alone and switcher.files.history.shares_none and not self.may_lack_model:
                self.own = await self._open_last_run(progress)
            if self.may_lack_model or self.own is not None:
                return
        self.own = await self._open_named(progress)
        if self.own is not None:
            digest = self.own.manifest.model_digest
            is_known = wanted is not None and switcher.files.history.of_digest(digest) is not None
            self._is_foreign = not (is_member and (is_known or digest == last_digest))
            if self._is_foreign:
                switcher.files.keep_choice(None)
                return
            await switcher.files.remember(self.own)
            if wanted is None or wanted.digest == digest:
                return
        named = self.own
        if last_digest is None and is_member:
            last_digest = await trio.to_thread.run_sync(partial(last_mesh_model, settings, has_company=has_company))
            self._last_digest = last_digest
        if wanted is not None:
            self.own = await switcher.files.open_known(wanted)
        elif not settings.peers:
            self.own = await self._open_last()
        if self.own is None and not settings.peers and wanted is None and last_digest is None:
            self.may_lack_model = settings.no_model
            self.own = (
                None if settings.no_model else await open_model(bundled_model_dir(), settings.cache_dir, progress)
            )
        elif self.own is None and is_alone:
            self.own = await self._open_replacement(named, progress)
            self.may_lack_model = self.own is None
        elif named is not None and wanted is not None:
            log_following(named.name, wanted)
        if named is not None and named is not self.own:
            self._switcher.files.set_aside(named)

    async def _starts_without_model(self, *, is_alone: bool) -> bool:
        """Return whether a node whose mesh has not switched to a model goes without one. A member does as it did."""
        if is_alone and not await trio.to_thread.run_sync(knows_members, self._settings):
            return self._settings.no_model
        return self._switcher.files.history.shares_none or self._switcher.ledger.model_digest == NO_MODEL.digest

    def _restore_choice(self, last_digest: str | None, *, is_alone: bool) -> str | None:
        """Undo the replacement of a model whose files were missing. Returns the digest of the model to start with."""
        choice = self._switcher.files.history.choice
        if choice is None:
            return last_digest
        if is_alone:
            self._switcher.restore_choice()
            return choice.model.digest
        if self._has_company and last_digest != choice.model.digest:
            logger.warning(
                "other nodes have joined while %s was missing: `meshmoe model use NAME` switches to it",
                choice.model.name,
            )
        self._switcher.files.keep_choice(None)
        return last_digest

    async def _open_named(self, progress: Progress) -> ModelSource | None:
        """Open the model of ``--model``. Returns None if there is none, or if peers have to stand in for its files."""
        settings = self._settings
        if settings.model is None:
            return None
        try:
            asked = await trio.to_thread.run_sync(self._asked)
            return await open_model(settings.model, settings.cache_dir, progress, settings, asked=asked)
        except CheckpointError as error:
            is_current = self._switcher.files.history.is_current(settings.model)
            if not is_current or not await trio.to_thread.run_sync(is_returning, settings):
                raise
            log_using_peers(error)
            return None

    def _asked(self) -> str:
        """Return the name that chooses the Modelfile of ``--model``. Blocks.

        Raises:
            JoinError: The mesh serves these weights without that Modelfile, which only a switch can add.
        """
        settings = self._settings
        history = self._switcher.files.history
        assert settings.model is not None
        known = [one for one in history.models if one.path == str(model_path(settings.model))]
        if not (self._has_company and self.is_member and known) or any(one.ollama_name for one in known):
            return settings.model_asked or str(settings.model)
        modelfile = modelfile_named(settings.model_asked, settings.model)
        if modelfile is not None and history.is_current(settings.model):
            raise JoinError(
                f"this node's mesh serves the weights of {modelfile.name} without its Modelfile: start without "
                f"--model, and add it with `meshmoe model use {modelfile.name}`"
            )
        return ""

    async def _open_last_run(self, progress: Progress) -> ModelSource | None:
        """Open the model that was run last while the node shared none, if it is still usable."""
        if (entry := await trio.to_thread.run_sync(self._last_run, self._settings)) is None:
            return None
        self.may_lack_model = entry.created is not None  # shared, its weights would be the default without its preset
        if entry.created is None:
            with suppress(CheckpointError):
                return await open_model(entry.path, self._settings.cache_dir, progress, asked=entry.name)
        return None

    async def _open_last(self) -> ModelSource | None:
        """Open the model that this node served last, if it is still on this machine."""
        if self._last_digest is None:
            return None
        if (known := self._switcher.files.history.of_digest(self._last_digest)) is not None and known.path:
            return await self._switcher.files.open_known(known.ref)
        return await open_last_model(self._settings, self._last_digest)

    async def _open_replacement(self, named: ModelSource | None, progress: Progress) -> ModelSource | None:
        """Open the update of a lone node's model, or else its ``--model``.

        It needs neither with ``--no-model``, or if the user has deleted the download.

        Raises:
            CheckpointError: It has neither.
        """
        switch = self._switcher.ledger.decided
        digest = self._wanted.digest if self._wanted is not None else self._last_digest or ""
        last = self._switcher.files.history.of_digest(digest)
        copies = await trio.to_thread.run_sync(list_copies, self._settings.state_dir)
        name = last.ref.name if last is not None else f"this node's last model ({digest[:DIGEST_CHARS]})"
        problem = f"the files of {name} are missing" + (f" from {last.path}" if last is not None and last.path else "")
        source = None
        for path in paths_of(last, copies)[:1] if last is not None else ():
            try:
                source = await open_model(
                    path, self._settings.cache_dir, progress, asked=last.ollama_name if last else ""
                )
            except CheckpointError as error:
                problem = f"the files of {name} cannot be used ({error})"
        choice = None
        if source is None:
            if named is not None:
                logger.warning("%s: serving %s, which --model names", problem, named.name)
            elif self._settings.no_model:
                logger.info("%s: starting without a shared model", problem)
            elif last is not None and last.path and await trio.to_thread.run_sync(_is_deleted_download, last.path):
                logger.warning("%s has been deleted: starting without a shared model", name)
            else:
                raise CheckpointError(f"{problem}: mount their drive or restore them, or choose a model with --model")
            source = named
            if last is not None and last.path:
                choice = Choice(last.ref, self._switcher.ledger)  # its drive may be back at the next start
        self._switcher.files.keep_choice(choice)
        if switch is not None:
            self._switcher.forget_ledger()
        await self._switcher.files.save(even_if_unchanged=switch is not None)
        return source

    def after(self, network: Network, *, is_connected: bool) -> Arrival:
        """Return the next arrival, on the same network if it ``is_connected``. `open_next_model` must follow."""
        wanted = self._wanted
        own = self.own
        is_named = own is not None and own.path is not None and own.path == self._settings.model
        decided = self._switcher.ledger.decided
        is_named = is_named and not (decided is not None and decided.is_turn)
        if wanted is not None and own is not None and is_named and own.manifest.model_digest != wanted.digest:
            log_following(own.name, wanted)
        following = Arrival(self._settings, self._switcher)
        following._is_first = False
        following._is_connected = is_connected and (self._is_connected or self._has_arrived)
        if network.admission is None:  # an insecure mesh has no member list
            following.peers = list(dict.fromkeys([*_tracked(network), *self.peers]))
        return following

    async def open_next_model(self, kept: ModelSource | None = None) -> None:
        """Open the model that the mesh has switched to, if this machine has its trunk.

        ``kept`` is the previous model, unless a switch has replaced it.
        """
        if kept is not None:
            self.own = kept
        elif self._wanted is not None:
            self.own = await self._switcher.files.open_known(self._wanted)
        else:
            self.may_lack_model = True
        self.has_opened = True

    # -- finding the mesh ----------------------------------------------------------------------------------------------

    async def greet(self, greeter: JoinClient, network: Network, hello: BuildHello) -> None:
        """Join or rejoin the mesh, and set `welcome`. If no member answers, the node starts alone with `own`.

        Raises:
            JoinError: The node is refused, or has neither a mesh nor a model.
        """
        await self._greet(greeter, network, hello)
        self.has_greeted = True
        self._switcher.on_change()

    async def _greet(self, greeter: JoinClient, network: Network, hello: BuildHello) -> None:
        switcher = self._switcher
        if not self._is_foreign and self._wanted is not None:
            switcher.feed(ModelChosen(self._wanted.digest))
        elif not self._is_foreign and self.own is not None:
            switcher.feed(ModelChosen(self.own.manifest.model_digest))
        if self._is_connected and (self.own is not None or switcher.ledger.model_digest == NO_MODEL.digest):
            return
        welcome = await self._greet_peers(greeter, hello) if self._settings.peers and self._is_first else None
        welcome = welcome or await self._come_back(greeter, network, hello)
        wanted = self._wanted
        if welcome is None:
            _trust_own_keys(network)
            await self._start_alone()
            self._has_arrived = True
            return
        require_same_release(welcome.node, welcome.arithmetic)
        await switcher.files.save(even_if_unchanged=True)
        network.membership.feed(Learned(NodeId(welcome.node), welcome.generation, welcome.endpoints))
        self._has_arrived = True
        if wanted is not None and wanted.digest != welcome.model_digest:
            raise TryAgainError(f"{welcome.node} has not switched to {wanted.name} yet")
        if switcher.ledger.model_digest == NO_MODEL.digest != welcome.model_digest:
            raise TryAgainError(f"{welcome.node} has not given up {welcome.model_name} yet")
        switcher.feed(ModelChosen(welcome.model_digest))
        self.welcome = welcome

    @property
    def has_model(self) -> bool:
        """Whether the mesh shares a model, as far as `greet` has found out."""
        return self.own is not None if self.welcome is None else self.welcome.model_digest != NO_MODEL.digest

    async def model(self, network: Network) -> ModelSource:
        """Return the mesh's model, fetching its trunk from the mesh if necessary.

        Raises:
            MeshmoeError: No peer supplies the files, or they cannot be stored.
        """
        wanted = self._wanted
        source = self.own
        if (welcome := self.welcome) is None:
            assert source is not None
            network.fetch_weights_of(source.manifest.model_digest)
            if wanted is not None and self._is_connected and _tracked(network):  # it follows a switch
                source = dataclasses.replace(source, mesh_encoder_digest=wanted.encoder_digest or "")
        else:
            network.fetch_weights_of(welcome.model_digest)
            if wanted is not None:
                source = source or await self._switcher.files.open_known(wanted)
            elif (known := self._switcher.files.history.of_digest(welcome.model_digest)) is not None and known.path:
                source = source or await self._switcher.files.open_known(known.ref)
            source = source or await self._open_same_revision(welcome)
            try:
                source = await model_of_mesh(welcome, source, network, self._settings)
            except JoinError as error:
                raise (error if self._is_first else TryAgainError(str(error))) from None
        assert source is not None
        digest = source.manifest.model_digest
        known = self._switcher.files.history.of_digest(digest)
        ref = wanted if wanted is not None and wanted.digest == digest else None
        # A model has the same names on every node, wherever each has its files from.
        hub_names = ref and ref.hub_name, welcome and welcome.hub_name, source.hub_name, known and known.ref.hub_name
        hub_name = next((name for name in hub_names if isinstance(name, str) and name), "")
        origins = ref and ref.origin, welcome and welcome.model_origin, source.origin, known and known.ref.origin
        origin = next((name for name in origins if isinstance(name, str) and name), "")
        digests = ref and ref.files, welcome and welcome.model_files, source.files, known and known.ref.files
        files = next((one for one in digests if isinstance(one, FileDigests) and one.weights), FileDigests())
        if (
            ref is not None and ref.origin and source.store is not None
        ):  # The node may have been away when the download ended.
            try:
                await adopt_download(self._settings.state_dir, ref, source.store, lambda: None)
            except (MeshmoeError, OSError) as error:
                logger.warning("this node's part of the download is not used: %s", error)
        name = source.name if ref is None else ref.name
        if ref is None and welcome is None and known is not None and known.ref.hub_name and digest == self._last_digest:
            name = known.ref.name  # It keeps the name under which it has been shared.
        return dataclasses.replace(source, name=name, hub_name=hub_name, origin=origin, files=files)

    async def _open_same_revision(self, welcome: Welcome) -> ModelSource | None:
        """Open this machine's copy of the commit that the mesh has downloaded, unless it has weights from peers."""
        store = partial(store_for, self._settings.state_dir, welcome.model_digest)
        if not welcome.model_origin or await trio.to_thread.run_sync(lambda: store().exists()):
            return None
        with suppress(MeshmoeError, OSError):
            copy = await trio.to_thread.run_sync(find_named, welcome.model_origin)
            if copy is not None and not await trio.to_thread.run_sync(is_store, copy.path):
                source = await open_model(copy.path, self._settings.cache_dir, lambda *_: None)
                return source if source.has_encoder(welcome.encoder_digest) else None
        return None

    async def _start_alone(self) -> None:
        own = self.own
        wanted = self._wanted
        if self.may_lack_model and wanted is None:
            return
        if own is None:
            raise JoinError(
                f"the files of {wanted.name if wanted else 'the model'} are gone, and this node knows no peer to fetch "
                "them from: start it with `meshmoe join --new-mesh --model NAME`"
            )
        if self._is_foreign and wanted is not None and wanted.digest != own.manifest.model_digest:
            if self._has_company:
                raise JoinError(
                    f"this node's mesh serves {wanted.name}, and --model names {own.name}: start without --model and "
                    "switch the mesh with `meshmoe model use NAME`, or add --new-mesh to start a new mesh"
                )
            self._switcher.forget_ledger()  # no other member can disagree
            await self._switcher.files.save(even_if_unchanged=True)

    async def _greet_peers(self, greeter: JoinClient, hello: BuildHello) -> Welcome | None:
        """Join through ``--peer``. If no peer answers a returning member, open its last model and return None."""
        try:
            welcome = await self._greet_patiently(greeter, hello)
        except NoAnswerError as error:
            if not self.is_member:
                raise
            logger.warning("%s (this node has been a member, so it keeps trying)", error)
            if self.own is None and self._wanted is None and not self.may_lack_model:
                self.own = await self._open_last()
            return None
        await trio.to_thread.run_sync(remember_join, self._settings)
        return welcome

    async def _greet_patiently(self, greeter: JoinClient, hello: BuildHello) -> Welcome:
        """Greet ``--peer``. A newcomer with a token waits for an answer, because machines start in any order."""
        peers = self._settings.peers
        may_wait = not self.is_member and any(one.ticket and one.protocol in (None, PROTOCOL_VERSION) for one in peers)
        while True:
            try:
                welcome = await greeter.greet(peers, hello(self.own))
            except NoAnswerError as error:
                if not may_wait:
                    raise
                if not self.waits_for:
                    logger.warning("%s; this node keeps trying", error)
                    self.waits_for = "the node that its token names"
                    self._switcher.on_change()
                await trio.sleep(COME_BACK_EVERY_S)
            else:
                self.waits_for = ""
                return welcome

    async def _come_back(self, greeter: JoinClient, network: Network, hello: BuildHello) -> Welcome | None:
        """Rejoin the node's former mesh. A node that needs the mesh for its model waits until a member answers."""
        own = self.own
        # Members that have probed this node meanwhile are no longer among the former ones, but have the model too.
        while former := [*former_members(network), *self.peers, *(_tracked(network) if self.own is None else ())]:
            try:
                welcome = await rejoin(greeter, former, hello, own)
            except RefusedError as error:
                is_free = self._settings.model is None and self._wanted is None
                if error.reason != "other_model" or not is_free or own is None:
                    raise
                own = None  # the mesh was restarted with another model since this node last ran
                continue
            if welcome is not None or self.own is not None or (self.may_lack_model and self._wanted is None):
                return welcome
            if not self.waits_for:
                _trust_own_keys(network)
                named = (former_members(network) or former)[:8]
                where = ", ".join(
                    f"{one.node or 'a peer'} at {one.addresses[0][0]}:{one.addresses[0][1]}" for one in named
                )
                self.waits_for = f"its mesh, of which nobody answers yet ({where})"
                logger.warning(
                    "waiting for %s: this node has no files of the model; to start a new mesh instead, restart it with "
                    "--new-mesh",
                    self.waits_for,
                )
                self._switcher.on_change()
            await trio.sleep(COME_BACK_EVERY_S)
            own = await self._open_reappeared()
            self.own = own
        return None

    async def _open_reappeared(self) -> ModelSource | None:
        """Open the mesh's model if its files have appeared since the start, as those on a late drive do."""
        known = self._switcher.files.history.of_digest(self._wanted.digest if self._wanted else self._last_digest or "")
        if known is None or self._has_reappeared or not await trio.to_thread.run_sync(known.has_files):
            return None
        self._has_reappeared = True
        return await self._switcher.files.open_known(known.ref)


def _is_deleted_download(path: str) -> bool:
    """Return whether a model is gone from a directory of downloads that is still there. Blocks."""
    with suppress(MeshmoeError, OSError):
        roots = [root.resolve() for root in download_dirs() if root.is_dir()]
        return not os.path.lexists(path) and any(root in Path(path).resolve().parents for root in roots)
    return False


def _trust_own_keys(network: Network) -> None:
    """Accept the stored API keys, because no member answers that could know of a revocation."""
    if network.admission is not None:
        network.admission.security.on_keys()


def _tracked(network: Network) -> list[Contact]:
    """Return the members that membership knows, whether alive or not."""
    return [contact_of(network, member) for member in network.membership.machine.members.values()]
