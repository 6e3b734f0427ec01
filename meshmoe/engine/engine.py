"""The engine as the rest of the node sees it: generate text, compute experts for peers, say how it goes. On trio."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from time import perf_counter
from typing import Any

import outcome
import torch
import trio
from torch import Tensor

from meshmoe import __version__
from meshmoe.core.errors import OverloadedError, RequestError
from meshmoe.core.ids import ExpertId
from meshmoe.core.resources import memory
from meshmoe.engine.backends.base import Backend
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.backend import NativeBackend, ResidentExperts
from meshmoe.engine.backends.native.gpu import GpuShares, LayerBytes, ModelNeeds, divide, on_gpus
from meshmoe.engine.backends.transformers.backend import TransformersBackend
from meshmoe.engine.backends.transformers.experts import CALL_ROWS_MAX
from meshmoe.engine.generation import GenerationEvent, GenerationRequest, GenerationStats
from meshmoe.engine.kvcache.disk import KvDisk, KvFiles
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.engine.remote_interface import LayerCall, PeerStep, RemoteExperts, RemoteLayers
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.engine.runtime.thread import ComputeThread, open_compute
from meshmoe.engine.sampling.grammar import Grammars
from meshmoe.engine.sampling.sampler import check_params
from meshmoe.engine.scheduler.layer_server import LayerServer
from meshmoe.engine.scheduler.request import EventQueue, Request
from meshmoe.engine.scheduler.scheduler import Scheduler
from meshmoe.engine.speculative import AUTO, DraftMode
from meshmoe.native.gpu import GpuError
from meshmoe.native.library import ThreadPool, library
from meshmoe.native.matrix import Matrix
from meshmoe.transport.base import open_service_nursery
from meshmoe.transport.codec import HEADER_BYTES_MAX, PARCEL_BYTES_MAX

KV_CACHE_BYTES_MIN = 64 << 20
"""It is not less, however little memory is free."""

STATES_MIN = 4
"""Recurrent states for which there is room in any case."""

_WINDOW_S = 10.0

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class EngineLimits:
    """How much the engine takes on at once.

    Attributes:
        active_max: Requests that generate. Each holds a key-value cache.
        queue_max: Requests that wait for a place.
        peer_calls_max: Expert calls from peers, queued or computed. At 1 ms a call, 256 are a quarter of a second of
            waiting; a peer that is refused asks another holder.
        events_max: Events of a request that its consumer has not taken; at this many the request pauses.
        threads: For one operation, of the C library or of torch.
        drafts: How tokens are guessed ahead.
        kv_cache_bytes: Room for all requests' keys and values; None for `default_kv_cache_bytes`.
        kv_disk: Where what has been read outlives the engine; None for nowhere.
        stop_timeout_s: How long the compute thread may take to stop.
    """

    active_max: int = 24
    queue_max: int = 64
    peer_calls_max: int = 256
    events_max: int = 32
    threads: int = 1
    drafts: DraftMode = AUTO
    kv_cache_bytes: int | None = None
    kv_disk: KvDisk | None = None
    stop_timeout_s: float = 5.0


@dataclass(frozen=True, slots=True)
class EngineStats:
    """A snapshot.

    Attributes:
        active: Requests that generate.
        queued: Requests that wait for a place.
        peer_calls: Expert calls from peers, queued or computed.
        tokens_written: Since the start.
        tokens_per_s: Tokens written a second, of all requests, over the last ten seconds or so.
        busy: Share of that time in which the compute thread computed, 0 to 1.
    """

    active: int
    queued: int
    peer_calls: int
    tokens_written: int
    tokens_per_s: float
    busy: float


class Engine:
    """Made by `open_engine`.

    Attributes:
        model: The trunk.
        pool: The experts that are resident here; whoever migrates changes it.
        limits: As given.
        compute: The thread that computes.
        backend: What computes there.
        routing: Which experts the node's own requests chose.
    """

    def __init__(
        self,
        model: LoadedModel,
        pool: ExpertPool,
        limits: EngineLimits,
        compute: ComputeThread,
        nursery: trio.Nursery,
        backend: Backend,
        clock: Callable[[], float] = perf_counter,
    ) -> None:
        self.model = model
        self.pool = pool
        self.limits = limits
        self.compute = compute
        self.backend, self.routing = backend, backend.routing
        self._clock = clock
        self._scheduler = Scheduler(backend, compute, nursery)
        self._nursery = nursery
        self._layer_server: LayerServer | None = None
        self._admission = Admission(limits.active_max, limits.queue_max)
        self._grammars = Grammars(model.tokenizer, model.vocabulary_size, model.eos_ids)
        self._peer_calls = set[Callable[[Tensor | Exception], None]]()
        self._running: list[Request] = []
        self._written_by_ended = 0
        self._samples: deque[tuple[float, int, float]] = deque([(perf_counter(), 0, compute.hub.idle_s)])

    @asynccontextmanager
    async def generate(self, request: GenerationRequest) -> AsyncIterator[AsyncIterator[GenerationEvent]]:
        """Continue a prompt.

        Use it as ``async with engine.generate(request) as events: async for event in events: ...``. Leaving the block
        early, or being cancelled in it, ends the generation and its calls to peers before the block is left.

        Args:
            request: What to continue, and how. ``max_tokens`` is clipped to what the context has room for.

        Yields:
            An iterator of events; the last is a `FinishEvent`. It raises what stopped the generation, such as an
            `ExpertUnavailableError`.

        Raises:
            RequestError: The request makes no sense for this model; the message has the numbers.
            OverloadedError: Too many requests wait already.
        """
        tokens_max = check_request(request, self.model, self.backend.tokens_max)
        schema = request.sampling.json_schema
        constraint = None if schema is None else await self._grammars.constraint(schema)
        arrived = perf_counter()
        async with self._admission.place():
            stats = GenerationStats(queue_s=perf_counter() - arrived)
            events = EventQueue(self.limits.events_max, self._scheduler.look)
            running = Request(
                self.backend, self.model, request, tokens_max, events, constraint, stats, clock=self._clock
            )
            failure: Exception | None = None
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._drive, running)
                try:
                    yield events
                except Exception as error:
                    # Carried past the nursery by hand, because a nursery would wrap it into an exception group.
                    failure = error
                nursery.cancel_scope.cancel()
            if failure is not None:
                try:
                    raise failure
                finally:
                    del failure

    async def compute_experts(
        self,
        layer: int,
        rows_by_expert: Sequence[tuple[int, Sequence[int]]],
        hidden: Tensor,
        *,
        decode: bool,
        deadline: float,
    ) -> Tensor:
        """Compute experts for a peer. Goes before all of the node's own work.

        Args:
            layer: MoE layer ordinal.
            rows_by_expert: Experts, each with the rows of ``hidden`` that it computes; no rows means all of them.
            hidden: ``[U, H]`` in the model's dtype, on the CPU.
            decode: Whether someone waits for this very token; at equal arrival these calls go first.
            deadline: ``trio.current_time()`` after which the answer is of no use.

        Returns:
            ``[sum of rows, H]``, the outputs one after the other in the order asked for.

        Raises:
            NotResidentError: It names all experts of the call that are not here; none was computed.
            RequestError: The call does not fit the model.
            OverloadedError: Too many calls wait already, the deadline has passed, or there is no memory left.
        """
        done, found = trio.Event(), list[Tensor | Exception]()

        def answer(result: Tensor | Exception) -> None:
            found.append(result)
            self.compute.hub.post(done.set)

        expires_s = perf_counter() + deadline - trio.current_time()
        job = self.serve_experts(layer, rows_by_expert, hidden, decode=decode, expires_s=expires_s, answer=answer)
        try:
            await done.wait()
        except trio.Cancelled:
            self.compute.cancel(job)
            raise
        if isinstance(found[0], Exception):
            raise found[0]
        return found[0]

    def serve_experts(
        self,
        layer: int,
        rows_by_expert: Sequence[tuple[int, Sequence[int]]],
        hidden: Tensor,
        *,
        decode: bool,
        expires_s: float,
        answer: Callable[[Tensor | Exception], None],
    ) -> Job:
        """Begin `compute_experts` on any thread, without waiting for it.

        ``answer`` gets the outputs, or what went wrong, on the compute thread, and must not raise. After ``expires_s``
        (``perf_counter()``) nobody wants them. What is returned is for `ComputeThread.cancel`.

        Raises:
            MeshmoeError: What is known at once.
        """
        rows, held = self.prepare_call(layer, rows_by_expert, hidden)
        if len(self._peer_calls) >= self.limits.peer_calls_max:
            raise OverloadedError(f"{len(self._peer_calls)} expert calls wait on this node already; ask another holder")

        def serve(_: Job) -> Tensor:
            if perf_counter() > expires_s:
                raise OverloadedError("the expert call's deadline passed before it was computed")
            return self.backend.serve(layer, held, rows, hidden)

        def ended(job: Job) -> None:
            self._peer_calls.discard(answer)
            result = job.outcome
            if isinstance(result, outcome.Value):
                return answer(result.value)
            error = None if result is None else result.error
            if isinstance(error, MemoryError):
                error = OverloadedError("this box has no memory left for an expert call; ask another holder")
            return answer(error if isinstance(error, Exception) else OverloadedError("nobody computes that any more"))

        self._peer_calls.add(answer)
        try:
            return self.compute.submit(Priority.PEER_DECODE if decode else Priority.PEER_PREFILL, serve, ended=ended)
        except BaseException:
            self._peer_calls.discard(answer)
            raise

    async def answer(self, call: LayerCall, *, deadline: float) -> dict[int, Tensor]:
        """Compute a call's experts, all of which are here; see `RemoteExperts.compute` and `compute_experts`."""
        asked = list(call.rows.items())
        outputs = await self.compute_experts(call.layer, asked, call.hidden, decode=call.decode, deadline=deadline)
        return dict(zip(call.rows, torch.split(outputs, [len(rows) for _, rows in asked]), strict=True))

    def serve_layers(self) -> None:
        """Be ready for `compute_layers`; on the trio thread, once."""
        self._layer_server = LayerServer(self.backend)
        self._nursery.start_soon(self._layer_server.run, self.compute)

    def compute_layers(self, step: PeerStep) -> None:
        """Compute a layer range for a peer, on any thread; ``step.answer`` hears of it on the compute thread."""
        assert self._layer_server is not None
        self._layer_server.submit(step)

    def prepare_call(
        self, layer: int, rows_by_expert: Sequence[tuple[int, Sequence[int]]], hidden: Tensor
    ) -> tuple[list[list[int]], list[Any]]:
        """Check a peer's call and take references to the weights that it needs; on any thread.

        Returns:
            The rows of each expert, spelled out, and each expert's weights.

        Raises:
            NotResidentError: As `compute_experts` does.
            RequestError: The same.
        """
        rows = check_call(layer, rows_by_expert, hidden, self.model)
        held = self.pool.take(ExpertId(layer, index) for index, _ in rows_by_expert)
        return rows, held

    def stats(self) -> EngineStats:
        """How it goes; cheap enough to call every second."""
        now, idle_s = perf_counter(), self.compute.hub.idle_s
        written = self._written_by_ended + sum(g.stats.completion_tokens for g in self._running)
        self._samples.append((now, written, idle_s))
        while len(self._samples) > 2 and self._samples[1][0] <= now - _WINDOW_S:
            self._samples.popleft()
        since, written_then, idle_then = self._samples[0]
        took_s = max(now - since, 1e-6)
        return EngineStats(
            active=self._admission.active,
            queued=self._admission.queued,
            peer_calls=len(self._peer_calls),
            tokens_written=written,
            tokens_per_s=(written - written_then) / took_s,
            busy=min(1.0, max(0.0, 1.0 - (idle_s - idle_then) / took_s)),
        )

    async def _drive(self, request: Request) -> None:
        self._running.append(request)
        try:
            await self._scheduler.serve(request)
        except Exception as error:
            request.events.end(error)
        else:
            request.events.end()
        finally:
            self._running.remove(request)
            self._written_by_ended += request.stats.completion_tokens


@asynccontextmanager
async def open_engine(
    model: LoadedModel,
    pool: ExpertPool,
    remote: RemoteExperts | None = None,
    limits: EngineLimits | None = None,
    clock: Callable[[], float] = perf_counter,
    *,
    remote_layers: RemoteLayers | None = None,
) -> AsyncIterator[Engine]:
    """Run an engine for as long as the block lasts.

    Args:
        model: From `load_model`; several engines may share it.
        pool: The node's resident experts.
        remote: The mesh; without it a layer whose experts are not all resident fails.
        limits: None for the defaults.
        clock: Seconds by which steps are timed, drafts chosen and requests billed; called on the compute thread, too.
        remote_layers: Has layer ranges computed elsewhere; None where they are all computed here.
    """
    limits = limits or EngineLimits()
    async with (
        open_compute(
            threads=limits.threads,
            jobs_max=limits.active_max + limits.peer_calls_max,
            stop_timeout_s=limits.stop_timeout_s,
        ) as compute,
        open_service_nursery() as nursery,
    ):
        # On a card, kernels are compiled and memory is taken: seconds, in which the loop answers peers.
        backend = await trio.to_thread.run_sync(_open_backend, model, pool, remote, limits, compute.threads)
        backend.remote_layers = remote_layers
        if limits.kv_disk is not None and model.modules is None:  # their caches cannot be shared
            files = KvFiles(limits.kv_disk, _arithmetic(model, backend), backend.blocks, compute)
            backend.blocks.files = files
            nursery.start_soon(files.run)
        yield Engine(model, pool, limits, compute, nursery, backend, clock)


def _arithmetic(model: LoadedModel, backend: Backend) -> str:
    """Names what the bits of keys and values, and their order, depend on beside tokens and weights."""
    blocks, library_file = backend.blocks, Path(library()._name).name
    sizes = blocks.block_bytes, blocks.states.block_bytes if blocks.states is not None else 0
    return f"{__version__} {torch.__version__} {library_file} {type(blocks.memory).__name__} {model.dtype} {sizes}"


def _open_backend(
    model: LoadedModel,
    pool: ExpertPool,
    remote: RemoteExperts | None,
    limits: EngineLimits,
    threads: ThreadPool,
) -> Backend:
    kv_bytes = limits.kv_cache_bytes
    if model.gpus:
        assert model.native is not None
        try:
            residents, gpu_kv_bytes = on_gpus(model.native, pool, model.gpus, _gpu_needs(model, limits))
            return NativeBackend(residents, remote, gpu_kv_bytes, threads, limits.drafts, model.mtp)
        except GpuError as error:
            if model.gpu_wanted:
                raise
            _log.warning("%s: this node computes with its processor", error)
    kv_bytes = default_kv_cache_bytes(model, limits.active_max, pool) if kv_bytes is None else kv_bytes
    if model.modules is not None:
        return TransformersBackend(model.modules, model.config, model.layers, pool, remote, kv_bytes, threads)
    assert model.native is not None
    return NativeBackend(ResidentExperts(model.native, pool), remote, kv_bytes, threads, limits.drafts, model.mtp)


def check_request(request: GenerationRequest, model: LoadedModel, room_tokens: int) -> int:
    """Check a request.

    Args:
        request: What was asked for.
        model: Who would answer.
        room_tokens: Tokens that one request has room for when it is alone.

    Returns:
        How many tokens it may write.

    Raises:
        RequestError: It makes no sense for this model; the message has the numbers.
    """
    check_params(request.sampling, model.vocabulary_size)
    prompt, context = request.prompt_ids, model.context_length
    if not prompt:
        raise RequestError("the prompt is empty; send at least one token", param="prompt")
    if len(prompt) >= context:
        raise RequestError(
            f"this prompt has {len(prompt)} tokens; the model's context is {context}, of which at least one is for "
            "the answer; shorten the prompt",
            param="prompt",
            code="context_length_exceeded",
        )
    if not 0 <= min(prompt) <= max(prompt) < model.vocabulary_size:
        raise RequestError(
            f"the prompt has token ids outside of the model's vocabulary of {model.vocabulary_size}; was it "
            "made with another model's tokenizer?",
            param="prompt",
        )
    room = min(context, room_tokens) - len(prompt)
    if room < 1:
        raise RequestError(
            f"this prompt has {len(prompt)} tokens; the node's key-value cache has room for "
            f"{room_tokens}, of which at least one is for the answer; shorten the prompt, or start the "
            "node with a larger --kv-cache",
            param="prompt",
            code="context_length_exceeded",
        )
    asked = request.sampling.max_tokens
    return room if asked is None else min(asked, room)


def check_call(
    layer: int, rows_by_expert: Sequence[tuple[int, Sequence[int]]], hidden: Tensor, model: LoadedModel
) -> list[list[int]]:
    """Check a peer's call; its arguments are those of `Engine.compute_experts`.

    Returns:
        The rows of each expert, spelled out.

    Raises:
        RequestError: It does not fit the model.
    """
    if not 0 <= layer < len(model.layers):
        raise RequestError(f"there is no MoE layer {layer}; the model has {len(model.layers)}")
    width = int(getattr(model.config, "moe_latent_size", None) or model.config.hidden_size)
    if (
        hidden.dim() != 2
        or hidden.dtype != model.dtype
        or not 0 < len(hidden) <= CALL_ROWS_MAX
        or hidden.shape[1] != width
    ):
        raise RequestError(
            f"hidden states are {list(hidden.shape)} {hidden.dtype}; expected 1 to {CALL_ROWS_MAX} rows of {width} "
            f"{model.dtype}"
        )
    count, n_experts = len(hidden), model.layers[layer].n_experts
    row_bytes = hidden.shape[1] * hidden.element_size()
    if sum(len(numbers) or count for _, numbers in rows_by_expert) * row_bytes > PARCEL_BYTES_MAX - HEADER_BYTES_MAX:
        # Every expert may ask for every row: a small call could have an answer of gigabytes.
        raise RequestError(f"an expert call asks for more than the {PARCEL_BYTES_MAX >> 20} MiB of an answer")
    rows = [list(numbers) or list(range(count)) for _, numbers in rows_by_expert]
    if not rows or any(not 0 <= index < n_experts for index, _ in rows_by_expert):
        raise RequestError(f"an expert call for layer {layer} must name experts from 0 to {n_experts - 1}")
    if any(not 0 <= min(numbers) <= max(numbers) < count for numbers in rows):
        raise RequestError(f"an expert call names rows outside of its {count} hidden states")
    return rows


class Admission:
    """Lets so many requests run at once, first come, first served, and so many wait for that.

    Attributes:
        active_max: Requests inside at most.
        queue_max: Requests that may wait.
    """

    def __init__(self, active_max: int, queue_max: int) -> None:
        self.active_max = active_max
        self.queue_max = queue_max
        self._places = trio.Semaphore(active_max)

    @property
    def active(self) -> int:
        """Requests inside."""
        return self.active_max - self._places.value

    @property
    def queued(self) -> int:
        """Requests that wait."""
        return self._places.statistics().tasks_waiting

    @asynccontextmanager
    async def place(self) -> AsyncIterator[None]:
        """Wait for a place and keep it for the length of the block.

        Raises:
            OverloadedError: The queue is full.
        """
        if self._places.value == 0 and self.queued >= self.queue_max:
            raise OverloadedError(
                f"this node serves {self.active_max} requests and {self.queue_max} are waiting already; "
                "come back in a moment"
            )
        async with self._places:
            yield


def default_kv_cache_bytes(model: LoadedModel, active_max: int, pool: ExpertPool) -> int:
    """Room for keys and values: what all requests could need at most.

    No more than a quarter of the free memory, and than half of what experts leave free once they have come: the other
    half is for activations, calls of peers, and drafts.
    """
    most = active_max * model.cache.bytes_for(model.context_length)
    free_bytes = memory().available_bytes
    left_bytes = free_bytes + pool.used_bytes - pool.capacity_bytes
    least = KV_CACHE_BYTES_MIN + STATES_MIN * model.cache.fixed_bytes
    return min(most, max(least, min(free_bytes // 4, left_bytes // 2)))


def gpu_shares(model: LoadedModel, limits: EngineLimits) -> GpuShares:
    """How the memory of the box's cards would be divided now.

    Raises:
        GpuError: There is too little.
    """
    return divide(model.gpus, *_gpu_needs(model, limits))


def _gpu_needs(model: LoadedModel, limits: EngineLimits) -> ModelNeeds:
    native = model.native
    assert native is not None
    most, count = limits.active_max * model.cache.bytes_for(model.context_length), len(native.moe)
    head_bytes = Matrix(native.table.head).size_bytes
    experts = [0 if at < 0 else model.expert_bytes[at] * model.layers[at].n_experts for at in native.moe]
    ends = [int(layer.cache_at + layer.state_at) for layer in native.layers] + [native.block_bytes + native.state_bytes]
    kept = [end - begin for begin, end in pairwise(ends)]
    trunk = [(native.token_trunk_bytes - head_bytes) // count] * count
    return ModelNeeds(LayerBytes(trunk, kept, experts, head_bytes), most, limits.kv_cache_bytes)
