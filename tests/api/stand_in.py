"""What the API needs of a node, for a test's service that has one model and no mesh."""

from __future__ import annotations

import shutil
import tempfile
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cached_property
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from meshmoe.chat.defaults import RequestDefaults
from meshmoe.core.errors import MeshmoeError
from meshmoe.library.history import ModelHistory
from meshmoe.network.key_directory import KeyDirectory
from meshmoe.node.local.directory import Selection
from meshmoe.node.local.registry import ModelRegistry
from meshmoe.node.serving.key_usage import UsageBook
from meshmoe.node.table.driver import TableDriver
from meshmoe.state.paths import CUSTODY_FILE
from meshmoe.state.settings import QUEUE_MAX


class StandInMesh:
    """Plays `SharedDriver`. Its current model is ``service``, which is always loaded and not in the table."""

    waits_for_mesh = False

    def __init__(self, service: Any, settings: Any) -> None:
        self._service = service
        self.table = TableDriver.of(settings)
        history = ModelHistory()
        self.switcher = SimpleNamespace(ledger=history.ledger, files=SimpleNamespace(history=history))
        self.disks = SimpleNamespace(wake=lambda: None)

    @property
    def model_name(self) -> str:
        return self._service.model_name

    @property
    def model_aliases(self) -> tuple[str, ...]:
        return self._service.model_aliases

    def require_ready(self) -> None:
        self._service.require_ready()

    def loaded(self) -> Any:
        return self._service

    def models(self) -> tuple[()]:
        return ()

    def current(self) -> None:
        return None

    def update(self) -> None:
        pass


class StandInRegistry(ModelRegistry):
    """A registry whose shared model is ``service``."""

    def __init__(self, host: Any, service: Any) -> None:
        mesh: Any = StandInMesh(service, host.settings)
        super().__init__(host, mesh)

    @asynccontextmanager
    async def use(self, selection: Selection, *arguments: Any, **options: Any) -> AsyncIterator[Any]:
        if selection.is_mesh_model:
            yield self.mesh.loaded()
            return
        async with super().use(selection, *arguments, **options) as model:
            yield model

    async def note_run(self, name: str) -> None:
        if not isinstance(self.host, SimpleNamespace):
            await super().note_run(name)


class StandInNode:
    """Plays `Node` for a subclass that plays `ServedModel`. It has no weights, and runs no local models."""

    network: Any = None
    model_source = None
    deleted_chats = None
    stall = ""
    defaults = RequestDefaults()

    @cached_property
    def settings(self) -> Any:
        state_dir = Path(tempfile.mkdtemp())
        weakref.finalize(self, shutil.rmtree, state_dir, ignore_errors=True)
        (state_dir / CUSTODY_FILE).touch()  # A node that has run before has its page at the API's address.
        return SimpleNamespace(
            node="a",
            state_dir=state_dir,
            models_dir=None,
            local_memory_bytes=0,
            keep_alive_s=0.0,
            shared_keep_alive_s=None,
            queue_max=QUEUE_MAX,
            allow_pull=False,
            insecure=False,
            images_from=(),
        )

    @cached_property
    def models(self) -> ModelRegistry:
        # A test may play a part of `network` for one route, which the registry must not take for a mesh.
        host = SimpleNamespace(settings=self.settings, network=None, model_source=None, worker=None, phase="serving")
        return StandInRegistry(host, self)

    @cached_property
    def keys(self) -> KeyDirectory:
        return KeyDirectory()

    @cached_property
    def usage(self) -> UsageBook:
        return UsageBook()

    def require_ready(self) -> None:
        pass

    def refusal(self) -> MeshmoeError | None:
        try:
            self.require_ready()
        except MeshmoeError as error:
            return error
        return None

    async def open_to_network(self) -> None:
        pass
