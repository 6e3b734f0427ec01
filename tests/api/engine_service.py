"""A node of one: the real engine with all experts of the bundled model, as the API sees it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

from meshmoe.engine.engine import Engine, open_engine
from meshmoe.engine.generation import GenerationEvent, GenerationRequest
from meshmoe.status.schema import LeaveProgress, NodeStatus
from tests.api.scripted import ScriptedService
from tests.api.stand_in import StandInNode
from tests.engine.support import edge, edge_pool


class EngineService(StandInNode):
    model_name = "edge-12m"
    model_aliases = ()
    fingerprint = "meshmoe-test"
    started_s = 1_700_000_000
    vision = None

    def __init__(self, engine: Engine) -> None:
        self.engine = engine

    @property
    def tokenizer(self) -> Any:
        return self.engine.model.tokenizer

    @property
    def vocabulary_size(self) -> int:
        return self.engine.model.vocabulary_size

    @property
    def context_tokens(self) -> int:
        return self.engine.model.context_length

    @property
    def sampling(self) -> dict[str, float]:
        return self.engine.model.sampling

    def generate(self, request: GenerationRequest) -> AbstractAsyncContextManager[AsyncIterator[GenerationEvent]]:
        return self.engine.generate(request)

    def status(self) -> NodeStatus:
        return ScriptedService().status()

    def leave(self) -> AbstractAsyncContextManager[AsyncIterator[LeaveProgress]]:
        return ScriptedService().leave()


@asynccontextmanager
async def engine_service() -> AsyncIterator[EngineService]:
    _, model = edge()
    async with open_engine(model, edge_pool()) as engine:
        yield EngineService(engine)
