"""The engine's public interface: generate text, compute experts and layers for peers, and report statistics.

`open_engine` starts the compute thread and picks a backend. The methods of `Engine` run on the trio thread unless they
say otherwise.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
from dataclasses import dataclass
from itertools import chain
from time import perf_counter
from typing import Any

import outcome
import torch
import trio
from msgspec.structs import replace
from torch import Tensor

from meshmoe.core.errors import NotReadyError, OverloadedError
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.process.start_phases import start_phase
from meshmoe.engine.backends.base import Backend
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.gpu import on_gpus
from meshmoe.engine.backends.native.gpu_division import (
    GpuShare,
)
from meshmoe.engine.backends.native.group import Leader
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.backends.native.self_test import Subject, verify
from meshmoe.engine.backends.transformers.backend import TransformersBackend
from meshmoe.engine.context_needs import loaded_context_needs
from meshmoe.engine.draft_loading import attach_drafters, move_mtp_to_gpu
from meshmoe.engine.encoder_gpus import lending_vram
from meshmoe.engine.fair_queue import FairQueue
from meshmoe.engine.generation import GenerationEvent, GenerationRequest, GenerationStats, PromptImage
from meshmoe.engine.kvcache.disk import KvFiles
from meshmoe.engine.kvcache.pool import BlockPool
from meshmoe.engine.limits import EngineLimits, default_kv_cache_bytes, gpu_needs
from meshmoe.engine.loaded_model import ARITHMETIC, LoadedModel
from meshmoe.engine.remote_interface import Drafted, DraftRequest, LayerCall, PeerStep, RemoteExperts, RemoteLayers
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.engine.runtime.thread import ComputeThread, open_compute
from meshmoe.engine.sampling.grammar import Grammars
from meshmoe.engine.scheduler.emitter import EventQueue
from meshmoe.engine.scheduler.follower import Follower
from meshmoe.engine.scheduler.layer_server import LayerServer
from meshmoe.engine.scheduler.request import ImagesNeededError, Request
from meshmoe.engine.scheduler.route_queues import RouteRecord
from meshmoe.engine.scheduler.scheduler import Scheduler
from meshmoe.engine.validation import check_call, check_request
from meshmoe.native.exchange import Exchange
from meshmoe.native.gpu import GpuError, opening_warning
from meshmoe.native.library import ThreadPool
from meshmoe.routes.balance import RouteLoad
from meshmoe.tasks import open_service_nursery

type ImageEncoder = Callable[[Sequence[PromptImage]], Awaitable[None]]

_WINDOW_S = 10.0

_DECODING_S = 3.0
"""How long after a decode step for a peer this node still counts as decoding."""

_BETWEEN_STEPS_S = 0.2
"""How long after a step for a peer the on-disk prefix cache still takes this node for busy."""

_log = logging.getLogger(__name__)

_KV_FILES_VERSION = "0.1.0"
"""Part of the key of the on-disk prefix cache, which outlasts upgrades. Change it to discard all such files, after a
fix that changes a model's KV cache but not the arithmetic id."""


@dataclass(frozen=True, slots=True)
class EngineStats:
    """A snapshot of the engine's load.

    Attributes:
        active: Number of running requests.
        queued: Number of requests that wait for admission.
        peer_calls: Number of queued or running expert calls from peers.
        tokens_written: Tokens generated since the engine started.
        tokens_per_s: Throughput of all requests together, over roughly the last ten seconds.
        busy: The compute thread's utilization over the same period, from 0 to 1.
    """

    active: int
    queued: int
    peer_calls: int
    tokens_written: int
    tokens_per_s: float
    busy: float


class Engine:
    """Serves one model on one node. Create it with `open_engine`.

    Attributes:
        model: The model's trunk, which is everything except the routed experts.
        pool: The experts resident on this node. Migration adds and evicts them while the engine runs.
        limits: The limits that the engine was opened with.
        compute: The compute thread.
        backend: The backend that runs forward passes on that thread.
        routing: The log of experts that this node's own requests were routed to.
        kv_epoch: Requests share KV blocks only within one epoch; see `begin_kv_epoch`.
        before_request: Awaited when a request has been admitted. It may raise `MeshmoeError`.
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
        self.backend = backend
        self.routing = backend.routing
        self.kv_epoch = 0
        self.before_request: Callable[[], Awaitable[None]] | None = None
        self._clock = clock
        self._context = loaded_context_needs(model)
        self._scheduler = Scheduler(backend, compute, nursery)
        self._nursery = nursery
        self._layer_server: LayerServer | None = None
        self._admission = FairQueue(limits.active_max)
        self._grammars = Grammars(model.tokenizer, model.vocabulary_size, model.eos_ids)
        self._peer_calls = set[Callable[[Tensor | Exception], None]]()
        self._running: list[Request] = []
        self._finished_tokens = self._latest_context_tokens = 0
        self._peer_work = 0
        self._peer_work_s = -_DECODING_S
        self._samples: deque[tuple[float, int, float]] = deque([(perf_counter(), 0, compute.job_loop.idle_s)])

    @asynccontextmanager
    async def generate(
        self, request: GenerationRequest, encode_images: ImageEncoder | None = None
    ) -> AsyncIterator[AsyncIterator[GenerationEvent]]:
        """Generate a completion as a stream of events. ``max_tokens`` is clipped to the remaining context.

        Use it as ``async with engine.generate(request) as events: async for event in events: ...``. Leaving the block
        early, or being cancelled in it, stops the request and its calls to peers before the block exits.

        An image needs no rows as long as the KV cache has it. If it turns out not to, ``encode_images`` is called.

        Yields:
            An iterator of events that ends with a `FinishEvent`. If generation fails, the iterator raises the error,
            for example an `ExpertUnavailableError`.

        Raises:
            RequestError: The request is invalid for this model.
        """
        tokens_max = check_request(request, self.model, self.backend.tokens_max, self.backend.tokens_max_before)
        schema = request.sampling.json_schema
        constraint = None if schema is None else await self._grammars.constraint(schema)
        arrived = perf_counter()
        self._admission.resize(self.limits.active_max * max(1, self.backend.routes.width))
        async with self._admission.place(request.sender):
            if self.before_request is not None:
                await self.before_request()
            if self.kv_epoch:
                request = replace(request, cache_salt=f"{self.kv_epoch} {request.cache_salt}")
            stats = GenerationStats(queue_s=perf_counter() - arrived)
            events = EventQueue(self.limits.events_max, self._scheduler.wake_workers)
            running = Request(
                self.backend, self.model, request, tokens_max, events, constraint, stats, clock=self._clock
            )
            failure: Exception | None = None
            async with trio.open_nursery() as nursery:
                self._running.append(running)
                nursery.start_soon(self._drive, running, encode_images)
                try:
                    yield events
                except Exception as error:
                    # Re-raised outside the nursery, which would wrap it in an exception group.
                    failure = error
                nursery.cancel_scope.cancel()
            if failure is not None:
                try:
                    raise failure
                finally:
                    del failure

    def begin_kv_epoch(self, epoch: int, *, ends_requests: bool) -> None:
        """Free the prefix cache, and use no KV block of an earlier epoch again, whichever node has it.

        With ``ends_requests``, the running requests fail, because damaged weights may have computed their tokens.
        """
        self.kv_epoch = epoch
        self.compute.job_loop.tell(BlockPool.withdraw_all, self.backend.blocks)
        if not ends_requests:
            return
        for request in self._running:
            if not request.emitter.finished:
                request.failure = NotReadyError("damaged weights were found, so this response may be wrong: try again")
        self._scheduler.wake_workers()

    async def compute_experts(
        self,
        layer: int,
        rows_by_expert: Sequence[tuple[int, Sequence[int]]],
        hidden: Tensor,
        *,
        decode: bool,
        deadline: float,
    ) -> Tensor:
        """Compute experts for a peer, at a higher priority than this node's own requests.

        Args:
            layer: Index among the MoE layers.
            rows_by_expert: Pairs of an expert and its rows of ``hidden``. An empty list of rows means all rows.
            hidden: ``[U, H]`` in the model's dtype, on the CPU.
            decode: Whether the call belongs to a decode step. Such calls run before prefill calls.
            deadline: The ``trio.current_time()`` after which the result is no longer needed.

        Returns:
            ``[sum of rows, H]``, the experts' outputs concatenated in the requested order.

        Raises:
            NotResidentError: Some experts are not resident. The error names all of them, and nothing was computed.
            RequestError: The call does not match the model.
            OverloadedError: Too many calls are queued, the deadline has passed, or memory ran out.
        """
        done = trio.Event()
        found = list[Tensor | Exception]()

        def answer(result: Tensor | Exception) -> None:
            found.append(result)
            self.compute.job_loop.post(done.set)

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
        """Start the work of `compute_experts` without waiting for it. Safe on any thread.

        ``answer`` is called on the compute thread with the outputs or the error, and must not raise. ``expires_s`` is
        the deadline as a ``perf_counter()`` time. The returned job can be passed to `ComputeThread.cancel`.

        Raises:
            MeshmoeError: The call was refused before it was queued.
        """
        rows, held = self.prepare_call(layer, rows_by_expert, hidden)
        if len(self._peer_calls) >= self.limits.peer_calls_max:
            raise OverloadedError(f"this node has {len(self._peer_calls)} expert calls queued; ask another holder")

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
                error = OverloadedError("this node has no memory left for an expert call; ask another holder")
            return answer(error if isinstance(error, Exception) else OverloadedError("the expert call was cancelled"))

        self._peer_calls.add(answer)
        try:
            return self.compute.submit(Priority.PEER_DECODE if decode else Priority.PEER_PREFILL, serve, ended=ended)
        except BaseException:
            self._peer_calls.discard(answer)
            raise

    async def answer(self, call: LayerCall, *, deadline: float) -> dict[int, Tensor]:
        """Compute a `LayerCall` whose experts are all resident, returning what `RemoteExperts.compute` would."""
        asked = list(call.rows.items())
        outputs = await self.compute_experts(call.layer, asked, call.hidden, decode=call.decode, deadline=deadline)
        return dict(zip(call.rows, torch.split(outputs, [len(rows) for _, rows in asked]), strict=True))

    async def resize_kv_cache(self, kv_bytes: int, blocks_bytes: int = 0) -> None:
        """Call `Backend.resize_kv_cache` on the compute thread. Raises `MeshmoeError` if that is overloaded."""
        await self.compute.run(Priority.PREFILL, lambda _: self.backend.resize_kv_cache(kv_bytes, blocks_bytes))

    def serve_layers(self) -> None:
        """Start the layer server that `compute_layers` needs. Call this once, on the trio thread."""
        server = LayerServer(self.backend)
        self._layer_server = server
        self._scheduler.computes_for_peers = lambda: bool(server.sequences.busy)
        self._nursery.start_soon(server.run, self.compute)

    def compute_layers(self, step: PeerStep) -> None:
        """Queue a layer range for a peer. Safe on any thread; ``step.answer`` gets the result on the compute thread."""
        assert self._layer_server is not None
        self._layer_server.submit(step)

    def draft(self, home: NodeId, request: DraftRequest, answer: Callable[[Drafted], None]) -> None:
        """Queue a peer's request for draft tokens. Safe on any thread. Raises like `ComputeThread.submit`."""
        server = self._layer_server
        assert server is not None

        def ended(job: Job) -> None:
            answer(job.outcome.value if isinstance(job.outcome, outcome.Value) else Drafted())

        self.compute.submit(Priority.PEER_DECODE, lambda _: server.draft(home, request), ended=ended)

    def lead(self, leader: Leader | None) -> None:
        """Compute with a group from now on, or with None without one. The previous group is closed."""
        backend = self.backend
        assert isinstance(backend, NativeBackend)
        before = backend.group
        backend.group = leader
        if before is not None:  # The compute thread may be in the middle of a run, which is allowed to finish.
            self.compute.job_loop.tell(Exchange.close, before.exchange)

    async def follow(self, exchange: Exchange) -> None:
        """Replay the passes of a group's leader until the group ends. Raises like `Follower.follow`."""
        assert isinstance(self.backend, NativeBackend)
        assert self._layer_server is not None
        follower = Follower(self.backend, self.model, self._layer_server, exchange)
        await self.compute.run(Priority.PEER_DECODE, follower.follow, nursery=self._nursery)

    def release_layers(self, home: NodeId, sequence: int | None) -> None:
        """Close a peer's sequence that has ended or moved, or with None all of its sequences. Safe on any thread."""
        if (server := self._layer_server) is not None:
            self.compute.job_loop.tell(lambda _: server.release(home, sequence), None)

    @property
    def serves_sequences(self) -> bool:
        """Whether running requests of peers have their KV cache on this node."""
        return self._layer_server is not None and self._layer_server.running

    @property
    def stall(self) -> str:
        """Why a request has recently been failed for lack of progress; empty as a rule."""
        return self._scheduler.stalls.report

    @property
    def recent_routes(self) -> list[RouteRecord]:
        """The routes of the latest requests, oldest first."""
        return self._scheduler.recent_routes

    @property
    def context_bytes(self) -> int:
        """The KV cache that would follow a change of placement: that of the running requests and of the latest one."""
        lengths = [self._latest_context_tokens, *(request.computed for request in self._running)]
        return sum(self._context.blocks_bytes(tokens) + self._context.state_bytes for tokens in lengths if tokens)

    def routed_load(self, home: NodeId) -> dict[NodeId, RouteLoad]:
        """Return the work that this node's requests give to each node. ``home`` is this node's name."""
        loads = dict[NodeId, RouteLoad]()
        for request in self._running:
            route = request.pipelines if request.running else request.route.destination.pipelines
            nodes = {NodeId(layers.node) for layers in chain(*route, request.followers)}
            if not self.backend.is_remote(route):
                nodes.add(home)
            tokens = 0 if request.decoding else max(0, request.unprefilled)
            for node in sorted(nodes):
                before = loads.get(node, RouteLoad())
                loads[node] = RouteLoad(before.requests + 1, before.prompt_tokens + tokens)
        return loads

    def is_decoding(self, *, within_s: float = _DECODING_S) -> bool:
        """Return whether this node generates tokens for its own requests, or has done so for peers ``within_s``."""
        server = self._layer_server
        relay = self.backend.relay
        work = (0 if server is None else server.decode_steps) + (0 if relay is None else relay.pairs + relay.steps)
        if work != self._peer_work:
            self._peer_work = work
            self._peer_work_s = perf_counter()
        return perf_counter() < self._peer_work_s + within_s or any(one.decoding for one in self._running)

    def is_computing(self, *, within_s: float = _DECODING_S) -> bool:
        """Like `is_decoding`, but prefill counts too. Background work on any member of a group stalls all of them."""
        server = self._layer_server
        if self._running or self._peer_calls or (server is not None and server.is_computing(within_s)):
            return True
        return self.is_decoding(within_s=within_s)

    def is_prefilling_on_gpu(self) -> bool:
        """Return whether a GPU computes a prompt for this node or for a peer, or waits for its next chunk."""
        server = self._layer_server
        is_prefilling = server is not None and server.is_prefilling
        is_prefilling = is_prefilling or any(one.running and not one.decoding for one in self._running)
        return is_prefilling and self.backend.gpu is not None

    def prepare_call(
        self, layer: int, rows_by_expert: Sequence[tuple[int, Sequence[int]]], hidden: Tensor
    ) -> tuple[list[list[int]], list[Any]]:
        """Validate a peer's expert call and take references to the weights that it needs. Safe on any thread.

        Returns:
            Each expert's explicit list of rows, and each expert's weights.

        Raises:
            NotResidentError: Some experts are not resident.
            RequestError: The call does not match the model.
        """
        rows = check_call(layer, rows_by_expert, hidden, self.model)
        held = self.pool.take(ExpertId(layer, index) for index, _ in rows_by_expert)
        return rows, held

    def stats(self) -> EngineStats:
        """Return the current load. This is cheap enough to call every second."""
        now = perf_counter()
        idle_s = self.compute.job_loop.idle_s
        written = self._finished_tokens + sum(g.stats.completion_tokens for g in self._running)
        self._samples.append((now, written, idle_s))
        while len(self._samples) > 2 and self._samples[1][0] <= now - _WINDOW_S:
            self._samples.popleft()
        since, written_then, idle_then = self._samples[0]
        took_s = max(now - since, 1e-6)
        return EngineStats(
            active=self._admission.running,
            queued=self._admission.waiting,
            peer_calls=len(self._peer_calls),
            tokens_written=written,
            tokens_per_s=(written - written_then) / took_s,
            busy=min(1.0, max(0.0, 1.0 - (idle_s - idle_then) / took_s)),
        )

    async def _serve(self, request: Request, encode_images: ImageEncoder | None) -> None:
        while True:
            try:
                return await self._scheduler.serve(request)
            except ImagesNeededError as needed:
                if encode_images is None:
                    raise
                await encode_images(needed.images)
                request.reopen()

    async def _drive(self, request: Request, encode_images: ImageEncoder | None) -> None:
        try:
            await self._serve(request, encode_images)
        except Exception as error:
            request.events.end(error)
        else:
            request.events.end()
        finally:
            self._running.remove(request)
            self._latest_context_tokens = request.computed
            self._finished_tokens += request.stats.completion_tokens


@asynccontextmanager
async def open_engine(
    model: LoadedModel,
    pool: ExpertPool,
    remote: RemoteExperts | None = None,
    limits: EngineLimits | None = None,
    clock: Callable[[], float] = perf_counter,
    *,
    remote_layers: RemoteLayers | None = None,
    open_thread: Callable[..., AbstractAsyncContextManager[ComputeThread]] = open_compute,
) -> AsyncIterator[Engine]:
    """Run an engine for the duration of the ``async with`` block.

    Args:
        model: The result of `load_model`. Several engines may share it.
        pool: The node's resident experts.
        remote: Computes experts on other nodes. Without it, a step fails if it needs an expert that is not resident.
        limits: The engine's limits, or None for the defaults.
        clock: Returns the time in seconds for request statistics. It is also called on the compute thread.
        remote_layers: Runs layer ranges on other nodes. Without it, all layers run on this node.
        open_thread: Starts the compute thread. The simulation of the engine has a virtual one.
    """
    limits = limits or EngineLimits()
    tunes = limits.threads_max > limits.threads and model.modules is None
    async with (
        open_thread(
            threads=limits.threads_max if tunes else limits.threads,
            jobs_max=limits.active_max + limits.peer_calls_max,
            stop_timeout_s=limits.stop_timeout_s,
        ) as compute,
        open_service_nursery() as nursery,
    ):
        # Compiling GPU kernels and allocating GPU memory takes seconds, during which trio must keep answering peers.
        backend = await trio.to_thread.run_sync(_open_backend, model, pool, remote, limits, compute.threads)
        if tunes:
            # Leaving one of two cores free would halve the speed until the first trial has ended.
            compute.threads.tune(max(2, limits.threads))
        backend.remote_layers = remote_layers
        attach_drafters(backend, model, compute.job_loop.flush)
        can_hold_all = pool.capacity_bytes >= sum(model.expert_bytes[expert.layer] for expert in model.experts)
        if backend.gpu is not None and can_hold_all and limits.expects_requests:
            await trio.to_thread.run_sync(move_mtp_to_gpu, backend)
        engine = Engine(model, pool, limits, compute, nursery, backend, clock)
        if limits.kv_disk is not None and model.modules is None:  # The transformers backend has no prefix caching.
            files = KvFiles(
                limits.kv_disk, f"{_KV_FILES_VERSION} {ARITHMETIC} {model.numbers}", backend.blocks, compute
            )
            files.is_busy = lambda: engine.is_computing(within_s=_BETWEEN_STEPS_S)
            backend.blocks.files = files
            nursery.start_soon(files.run)
        with ExitStack() as lending:
            if isinstance(backend, NativeBackend) and model.gpus:
                lending.enter_context(lending_vram(compute, backend.lend_to_encoder))
            yield engine


@start_phase("engine")
def _open_backend(
    model: LoadedModel,
    pool: ExpertPool,
    remote: RemoteExperts | None,
    limits: EngineLimits,
    threads: ThreadPool,
) -> Backend:
    kv_bytes = limits.kv_cache_bytes
    warnings = [model.gpu_warning, *map(opening_warning, model.gpus)]

    def check(shares: Sequence[GpuShare]) -> None:
        assert model.native is not None
        subject = Subject(model.native, model.self_test_key, model.stand_in_pool, threads.size)
        try:
            warnings.append(verify(subject, shares))
        except GpuError as error:
            warnings.append(str(error))
            raise

    def with_warnings(backend: Backend) -> Backend:
        backend.gpu_warning = "; ".join(dict.fromkeys(filter(None, warnings)))
        return backend

    if model.gpus:
        assert model.native is not None
        try:
            residents, gpu_kv_bytes = on_gpus(model.native, pool, model.gpus, gpu_needs(model, limits), check)
            warnings += residents.rejections
            most_bytes = limits.kv_cache_bytes_max
            backend = NativeBackend(residents, remote, gpu_kv_bytes, threads, limits.drafts, model.mtp, most_bytes)
            return with_warnings(backend)
        except GpuError as error:
            if model.gpu_wanted:
                raise
            warnings.append(str(error))
            _log.warning("%s: this node computes with its processor (CPU) instead", error)
    if kv_bytes is None:
        kv_bytes = limits.kv_cache_bytes_max or default_kv_cache_bytes(model, limits.active_max, pool)
    if model.modules is not None:
        modules = model.modules
        return with_warnings(TransformersBackend(modules, model.config, model.layers, pool, remote, kv_bytes, threads))
    assert model.native is not None
    experts = ResidentExperts(model.native, pool)
    return with_warnings(NativeBackend(experts, remote, kv_bytes, threads, limits.drafts, model.mtp))
