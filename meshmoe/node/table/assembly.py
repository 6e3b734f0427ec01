"""Assembles the engine of a model that generates text. Local and shared models differ only in their `Loader`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Protocol

import trio

from meshmoe.engine.engine import Engine
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.engine.runtime.thread import ComputeError
from meshmoe.loading.closing import close_loaded
from meshmoe.loading.source import ModelSource
from meshmoe.memory.division import context_loss, usable_offer
from meshmoe.memory.lone import resident_bytes, wanted_ram_bytes
from meshmoe.memory.needs import MemoryOffer, ModelNeeds
from meshmoe.node.engine_plan import EnginePlan, OpenEngine
from meshmoe.node.served_model import ServedModel
from meshmoe.node.serving.requests import Serving
from meshmoe.node.table.runner import Runner
from meshmoe.sharing.drivers.memory import MemoryDriver, release_pinned_memory, release_workspaces
from meshmoe.state.offers import gpus_of, offer_with
from meshmoe.state.settings import NodeSettings


class Loader(Protocol):
    """Decides where one load of a model gets its memory and its experts. `open_generator` calls it in this order."""

    async def load_trunk(self, stack: AsyncExitStack) -> LoadedModel:
        """Reserve memory, and read the trunk. ``stack`` closes whatever else that opens."""

    async def plan(self, trunk: LoadedModel, nursery: trio.Nursery) -> EnginePlan:
        """Measure the memory, and size the engine. ``nursery`` outlasts that."""

    async def size_kv_cache(self, plan: EnginePlan, engine: Engine) -> MemoryDriver:
        """Give the KV cache its part of the memory."""

    async def fetch_encoder(self, place: Path) -> None:
        """Get a vision encoder that this node lacks."""

    def image_refusal(self, source: ModelSource) -> str:
        """Return any reason to take no images for now, although the model could."""

    def hold_experts(
        self, plan: EnginePlan, opened: OpenEngine, model: ServedModel
    ) -> AbstractAsyncContextManager[None]:
        """Provide the experts for the duration of the block."""


@asynccontextmanager
async def open_generator(runner: Runner, loader: Loader) -> AsyncIterator[ServedModel]:
    """Load a runner's model for the duration of the block. Leaving it fails the requests that remain.

    Raises:
        CapacityError: It does not fit.
        CheckpointError: It is damaged or not supported.
        ComputeError: Its compute thread has failed. The block is cancelled.
    """
    async with AsyncExitStack() as stack:
        outer = await stack.enter_async_context(_tasks())
        trunk = await loader.load_trunk(stack)
        stack.callback(close_loaded, trunk)
        async with runner.sizing:
            plan = await loader.plan(trunk, outer)
            opened = await stack.enter_async_context(plan.open())
            engine = opened.engine
            runner.kv_cache = await loader.size_kv_cache(plan, engine)
        refusal = partial(loader.image_refusal, plan.source)
        vision = await trio.to_thread.run_sync(plan.vision, loader.fetch_encoder, refusal)
        stack.push_async_callback(vision.close)
        serving = Serving(engine, vision, runner.account)
        model = ServedModel(runner.key.name, engine, serving, plan.settings)
        stack.callback(model.close)
        nursery = await stack.enter_async_context(_tasks())
        nursery.start_soon(vision.run)
        nursery.start_soon(opened.scores.run)
        for watch in (_raise_on_failure, release_pinned_memory, release_workspaces):
            nursery.start_soon(watch, engine)
        async with loader.hold_experts(plan, opened, model):
            yield model


@asynccontextmanager
async def _tasks() -> AsyncIterator[trio.Nursery]:
    """Open a nursery whose tasks end with the block."""
    async with trio.open_nursery() as nursery:
        yield nursery
        nursery.cancel_scope.cancel()


async def _raise_on_failure(engine: Engine) -> None:
    error = await engine.compute.wait_failed()
    raise ComputeError(f"its compute thread failed ({type(error).__name__}: {error})")


@asynccontextmanager
async def make_room(settings: NodeSettings, needs: ModelNeeds, runner: Runner) -> AsyncIterator[int]:
    """Free the VRAM that a model can use, and yield the RAM that it then wants. The GPUs stay open meanwhile."""
    gpus = () if needs.gpus_max == 0 else await trio.to_thread.run_sync(gpus_of, settings)
    if gpus:
        await runner.free_vram(lambda: _lacks_vram(offer_with(settings, gpus), needs))
    yield await trio.to_thread.run_sync(
        lambda: wanted_ram_bytes(usable_offer(offer_with(settings, gpus), needs), needs)
    )


def _lacks_vram(offer: MemoryOffer, needs: ModelNeeds) -> bool:
    return offer.vram_bytes < resident_bytes(needs) or bool(context_loss(offer, needs))
