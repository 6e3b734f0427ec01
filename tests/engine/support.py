"""What the engine's tests share: pools, generations to the end, and a mesh within the process."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import torch
import trio
from torch import Tensor

import meshmoe.model.bundled
from meshmoe.core.errors import ExpertUnavailableError
from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.engine import Engine, open_engine
from meshmoe.engine.generation import FinishEvent, GenerationRequest, SamplingParams, TokenEvent
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import LoadedModel, load_model
from meshmoe.engine.remote_interface import LayerCall, RemoteExperts
from meshmoe.engine.runtime.job import Call, Job
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.store.source import WeightSource
from meshmoe.network.transfers.calls import rows_to_send, unpack_tensor
from meshmoe.routes.routing_log import Routed

EDGE_12M = Path(meshmoe.model.bundled.__file__).parent / "edge-12m"


@cache
def edge(dtype: torch.dtype = torch.float32) -> tuple[Checkpoint, LoadedModel]:
    checkpoint = Checkpoint.open(EDGE_12M)
    return checkpoint, load_model(checkpoint, dtype)


@cache
def edge_pool(dtype: torch.dtype = torch.float32) -> ExpertPool:
    """All experts of the bundled model; shared, so leave it as it is."""
    checkpoint, model = edge(dtype)
    return pool_of(checkpoint, model, model.experts)


def pool_of(source: WeightSource, model: LoadedModel, experts: Iterable[ExpertId]) -> ExpertPool:
    pool = ExpertPool(1 << 32)
    for expert in experts:
        pool.add(expert, model.load_expert(source, expert))
    return pool


def subset(pool: ExpertPool, experts: Iterable[ExpertId]) -> ExpertPool:
    """A pool with some of another's experts."""
    other = ExpertPool(1 << 32)
    for expert, weights in zip(experts := list(experts), pool.take(experts), strict=True):
        other.add(expert, weights)
    return other


def on_trio[T](job: Job, fn: Callable[..., Awaitable[T]], *args: object) -> Call[T]:
    """Have ``await fn(*args)`` done while the job goes on."""
    return job.ask(lambda _: fn(*args), None)


async def until(condition: Callable[[], object]) -> None:
    """Look again every millisecond."""
    with trio.fail_after(50):
        while not condition():
            await trio.sleep(0.001)


def request(text: str | tuple[int, ...] = "The history of the", **sampling: object) -> GenerationRequest:
    ids = text if isinstance(text, tuple) else tuple(edge()[1].tokenizer(text).input_ids)
    return GenerationRequest(prompt_ids=ids, sampling=SamplingParams(**sampling))  # type: ignore[arg-type]


def with_engine(
    test: Callable[[Engine], Awaitable[None]],
    *,
    pool: ExpertPool | None = None,
    remote: RemoteExperts | None = None,
    **limits: int,
) -> None:
    """Run a test with an engine, and see that it leaves nothing running."""

    async def main() -> None:
        with trio.fail_after(60):
            async with open_engine(edge()[1], pool or edge_pool(), remote, EngineLimits(**limits)) as engine:
                await test(engine)
                assert engine.stats().active == engine.stats().queued == 0
                await until(lambda: engine.compute.live == 0)

    trio.run(main)


@dataclass
class Result:
    ids: list[int]
    text: str
    logprobs: list[float | None]
    finish: FinishEvent


def called(steps: Iterable[Routed], *, decode: bool) -> list[Counter[int]]:
    """How often the steps of a kind, taken from an engine's log, called each expert of each layer."""
    kind = [step.sets for step in steps if step.decode == decode]
    return [Counter(np.concatenate([sets[:, at].ravel() for sets in kind]).tolist()) for at in range(kind[0].shape[1])]


async def complete(engine: Engine, prompt: str | tuple[int, ...], cache_salt: str = "", **sampling: object) -> Result:
    """Generate to the end."""
    ids = prompt if isinstance(prompt, tuple) else tuple(engine.model.tokenizer(prompt).input_ids)
    request = GenerationRequest(prompt_ids=ids, sampling=SamplingParams(**sampling), cache_salt=cache_salt)
    result: list[TokenEvent] = []
    async with engine.generate(request) as events:
        async for event in events:
            if isinstance(event, FinishEvent):
                text = "".join(e.text for e in result) + event.text
                return Result([e.token_id for e in result], text, [e.logprob for e in result], event)
            result.append(event)
    raise AssertionError("no finish event")


@dataclass
class Scattered:
    """A mesh in miniature: other engines, each call after a random delay, each expert at whoever has it first."""

    holders: list[Engine]
    delay_max_s: float = 0.002
    seed: int = 0
    running: int = 0
    calls: list[LayerCall] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._random = random.Random(self.seed)

    async def compute(self, call: LayerCall) -> dict[int, Tensor]:
        self.running += 1
        self.calls.append(call)
        try:
            outputs: dict[int, Tensor] = {}
            async with trio.open_nursery() as nursery:
                for holder in self.holders:
                    mine = [e for e in call.rows if e not in outputs and ExpertId(call.layer, e) in holder.pool]
                    outputs |= dict.fromkeys(mine, call.hidden)
                    if mine:
                        nursery.start_soon(self._ask, holder, call, mine, outputs)
                if len(outputs) < len(call.rows):
                    raise ExpertUnavailableError(f"nobody has all of {list(call.rows)} of layer {call.layer}")
            return outputs
        finally:
            self.running -= 1

    async def _ask(self, holder: Engine, call: LayerCall, experts: list[int], outputs: dict[int, Tensor]) -> None:
        await trio.sleep(self._random.random() * self.delay_max_s)
        # As over the wire: only the rows that this holder needs, in other memory, perhaps at an odd address.
        frame, wanted = rows_to_send(call.hidden, {expert: call.rows[expert] for expert in experts})
        rows, sent = [(one.index, one.rows) for one in wanted], unpack_tensor(frame)
        hidden = torch.empty(sent.numel() + 1, dtype=sent.dtype)[1:].view(sent.shape).copy_(sent)
        deadline = trio.current_time() + 10
        answer = await holder.compute_experts(call.layer, rows, hidden, decode=call.decode, deadline=deadline)
        await trio.sleep(self._random.random() * self.delay_max_s)
        outputs.update(zip(experts, answer.split([len(call.rows[expert]) for expert in experts]), strict=True))


def likeliest_tokens(model: LoadedModel, prompts: Iterable[Iterable[int]]) -> list[Any]:
    """Return the 20 likeliest tokens after each prompt, with their log probabilities."""

    async def after(engine: Engine, prompt: Iterable[int]) -> Any:
        async with engine.generate(request(tuple(prompt), max_tokens=1, ignore_eos=True, logprobs=20)) as events:
            (token,) = [event async for event in events if isinstance(event, TokenEvent)]
        return token.top_logprobs

    async def main() -> list[Any]:
        assert model.source is not None
        async with open_engine(model, pool_of(model.source, model, model.experts)) as engine:
            return [await after(engine, prompt) for prompt in prompts]

    return trio.run(main)
