"""The native backend's forward passes: fills in the C library's row tables, and calls it for ranges of layers."""

from __future__ import annotations

import logging
import struct
from array import array
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, suppress
from ctypes import POINTER, addressof, byref, c_char, c_float, c_int32, cast
from functools import partial
from itertools import accumulate, chain
from math import prod
from time import perf_counter
from typing import NoReturn
from weakref import finalize, ref

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from meshmoe.core.errors import WireError
from meshmoe.core.ids import ExpertId
from meshmoe.core.messages import LayerRange
from meshmoe.core.resources import memory
from meshmoe.core.units import format_size
from meshmoe.engine.backends.base import Backend
from meshmoe.engine.backends.batch import Batch, Run
from meshmoe.engine.backends.expert_pool import Expert
from meshmoe.engine.backends.native.bidirectional import causal_until, run_on_cpu
from meshmoe.engine.backends.native.drafters.mtp import MtpDrafts, MtpModel
from meshmoe.engine.backends.native.group import Leader, SharedPass
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.backends.native.offload.missing import MissingExperts
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.kvcache.blocks import (
    BLOCK_TOKENS,
    GPU_ROWS_MAX,
    ROWS_MAX,
    BlockPool,
    HostMemory,
    KvSequence,
    NoBlocksError,
    Row,
)
from meshmoe.engine.kvcache.remote import within
from meshmoe.engine.kvcache.state import split_budget
from meshmoe.engine.remote_interface import Pipeline, PipelineError, RemoteExperts
from meshmoe.engine.runtime.job import Job
from meshmoe.engine.sampling.sampler import Prediction
from meshmoe.engine.speculative import AUTO, DraftMode
from meshmoe.native.encoder.gpu import Loan
from meshmoe.native.gpu import GpuError, GpuUse
from meshmoe.native.library import ROW, ServedCall, ThreadPool, WorkspaceTable, library, locked_library
from meshmoe.native.matrix import PANEL
from meshmoe.routes.stages import CPU_CHUNK_ROWS_MAX

_log = logging.getLogger(__name__)

NO_MEMORY = -1_000_000

_ROW = struct.Struct("".join({"i8": "q", "i4": "i", "f4": "f"}[kind] for _, kind in ROW))

_FEW_ROWS = 16
"""Up to this many rows of a sequence, filling in the row table one by one is faster than using numpy."""


_SENT_BYTES_MAX = 32 << 20
"""The most hidden states in one chunk. Four chunks under way then fit in a connection's queue and in a peer's."""

_WORKSPACE_SHARE = 0.01
_ROW_BUFFERS = 8
"""The share of RAM that a large chunk may take on a CPU, and a row's float32 hidden states besides its experts'."""


class NativeBackend(Backend):
    """The backend whose forward passes run in the C library.

    Attributes:
        model: The packed trunk.
        residents: The experts that the library may use.
        group: The group that this node leads, if any.
    """

    def __init__(
        self,
        residents: ResidentExperts,
        remote: RemoteExperts | None,
        kv_bytes: int,
        threads: ThreadPool,
        drafts: DraftMode = AUTO,
        mtp: MtpModel | None = None,
        kv_bytes_max: int = 0,
    ) -> None:
        """Begin with a KV cache of ``kv_bytes``, which `resize_kv_cache` can enlarge up to ``kv_bytes_max``."""
        model = residents.native
        kv_bytes_max = max(kv_bytes, kv_bytes_max)
        self._mtp_block_bytes = 0 if mtp is None else mtp.native.block_bytes
        blocks_bytes, states_bytes = _divided(model, kv_bytes, self._mtp_block_bytes)
        # The MTP layer gets a KV cache for as many tokens as the other layers.
        mtp_bytes = kv_bytes * self._mtp_block_bytes // (self._mtp_block_bytes + model.block_bytes)
        # Reserving is free, and lets `resize_kv_cache` give the blocks the states' part too.
        blocks = BlockPool(model.block_bytes, blocks_bytes, residents.regions(), model.block_layout, kv_bytes_max)
        if model.state_bytes:
            _, most = _divided(model, kv_bytes_max, self._mtp_block_bytes)
            blocks.states = BlockPool(model.state_bytes, states_bytes, residents.regions(), model.state_layout, most)
        self._first_kv_bytes = blocks_bytes + states_bytes
        self._added_kv_bytes = 0
        """The GPU memory that the KV cache has taken from the weights since its start."""
        super().__init__(model, blocks, remote, threads, drafts)
        self.mtp = None if mtp is None else MtpDrafts(mtp, mtp_bytes, threads, ref(self))
        self.model = model
        self.pauses = len(model.layers)
        self.residents = residents
        self.group: Leader | None = None
        row_bytes = 4 * model.hidden * (model.top_k + _ROW_BUFFERS)
        self._cpu_rows_max = min(GPU_ROWS_MAX, int(_WORKSPACE_SHARE * memory().total_bytes / row_bytes))
        self._workspace = WorkspaceTable()
        self._spare = WorkspaceTable()
        finalize(self, library().meshmoe_clear, byref(self._spare)).atexit = False

    @property
    def gpu(self) -> GpuUse | None:
        """See `Backend.gpu`."""
        return self.residents.use()

    @property
    def offloads(self) -> bool:
        """See `Backend.offloads`."""
        return self.residents.offloads

    @property
    def rows_max(self) -> int:
        """See `Backend.rows_max`."""
        if self.gpu is not None:
            return self.residents.own_rows_max
        return max(self.residents.rows_max, min(CPU_CHUNK_ROWS_MAX, self._cpu_rows_max))

    @property
    def pipeline_rows_max(self) -> int:
        """See `Backend.pipeline_rows_max`. A CPU takes large chunks too, so that it does not hold back a GPU."""
        sizes = self.sizes
        rows = self.residents.rows_max if self.gpu is not None else self._cpu_rows_max
        return max(ROWS_MAX, min(rows, _SENT_BYTES_MAX // (sizes.hidden * sizes.dtype.itemsize)))

    @property
    def placed(self) -> Collection[ExpertId]:
        """See `Backend.placed`."""
        return self.residents.placed

    @property
    def gpu_served_share(self) -> float | None:
        """See `Backend.gpu_served_share`."""
        return self.residents.served_share

    @property
    def expert_scores(self) -> NDArray[np.float64] | None:
        """See `Backend.expert_scores`."""
        return self.residents.expert_scores

    def restore_expert_scores(self, scores: NDArray[np.float64]) -> None:
        """See `Backend.restore_expert_scores`."""
        self.residents.restore_expert_scores(scores)

    def slow_paths(self) -> list[str]:
        """See `Backend.slow_paths`."""
        return self.residents.slow_paths()

    @property
    def is_group_held_up(self) -> bool:
        """See `Backend.is_group_held_up`."""
        return (group := self.group) is not None and perf_counter() < group.bypassed_until_s

    def followers(self, route: Sequence[Pipeline], sequence: KvSequence | None = None) -> tuple[LayerRange, ...]:
        """See `Backend.followers`."""
        found = super().followers(route)
        group = self.group
        if group is None or (sequence is not None and group.lacks(sequence)):
            return found
        own = [LayerRange(member, group.layers.start, group.layers.stop) for member in group.members[1:]]
        edges = [0, *(edge for one in route for edge in (one[0].begin, one[-1].end)), len(self.model.layers)]
        return found + tuple(chain.from_iterable(map(partial(within, own), edges[::2], edges[1::2])))

    def resize_kv_cache(self, kv_bytes: int, blocks_bytes: int = 0) -> None:
        """See `Backend.resize_kv_cache`."""
        sizes = _divided(self.model, kv_bytes, self._mtp_block_bytes, blocks_bytes)
        pools = self.blocks, self.blocks.states
        budgets = [(pool, size) for pool, size in zip(pools, sizes, strict=True) if pool is not None]
        try:
            for pool, size_bytes in sorted(budgets, key=lambda one: one[1] - one[0].budget_bytes):
                self._leave_to_kv_cache(self.kv_cache_bytes + max(0, size_bytes - pool.budget_bytes))
                pool.resize(size_bytes)
        except GpuError as error:  # Unless memory was short, the next pass fails too, and recovers.
            _log.warning("%s: the KV cache stays at %s", error, format_size(self.kv_cache_bytes))
        with suppress(GpuError):
            for pool, _ in budgets:
                pool.resize(pool.budget_bytes)  # frees what a failed attempt has allocated
            self._leave_to_kv_cache(self.kv_cache_bytes)

    def measuring(self) -> AbstractContextManager[None]:
        """See `Backend.measuring`."""
        return self.residents.measuring()

    def _leave_to_kv_cache(self, kv_bytes: int) -> None:
        """Make the weights on the GPUs leave so much memory to the KV cache. Raises `GpuError`."""
        before_bytes = self._added_kv_bytes
        self._added_kv_bytes = kv_bytes - self._first_kv_bytes
        self.residents.give_to_kv_cache(self._added_kv_bytes - before_bytes)

    def refresh(self) -> None:
        """Call `ResidentExperts.refresh` between passes. If a GPU fails during it, continue without that GPU."""
        try:
            self.residents.expect(self.routes.gpu_shares)
            self.residents.refresh()
        except GpuError as error:
            self._reduce_gpu_use(error)
            self.refresh()

    def note_relayed(self, chosen: NDArray[np.int32], first: int) -> None:
        """Call `ResidentExperts.relayed`, and then `refresh`."""
        try:
            self.residents.relayed(chosen, first)
        except GpuError as error:
            self._reduce_gpu_use(error)
        self.refresh()

    def lend_to_encoder(self, identity: str, size_bytes: int) -> Loan:
        """Call `ResidentExperts.lend_to_encoder`. If the GPU has failed, the next pass deals with that."""
        try:
            return self.residents.lend_to_encoder(identity, size_bytes)
        except GpuError:
            return Loan.REFUSED

    def recover(self, error: GpuError) -> NoReturn:
        """Handle a GPU error during a pass, by keeping fewer experts on that GPU or by giving it up.

        Raises:
            PipelineError: Always, because the sequences of that pass have to be prefilled again.
        """
        raise PipelineError(str(error), forgotten=self._reduce_gpu_use(error)) from error

    def leave_gpus(self) -> Callable[[], None]:
        """Stop using the GPUs after the compute thread has ended. Returns what frees their memory, which may block."""
        before = self.residents
        self.residents = before.on_cpu()
        return before.close

    def _reduce_gpu_use(self, error: GpuError) -> bool:
        """Keep fewer experts on the GPU that failed, or stop using it. Returns whether its KV cache is lost."""
        before = self.residents
        self.residents = self.residents.after(error)
        if self.residents is before:
            return False
        gpu = self.gpu
        device = "its processor (CPU)" if gpu is None else gpu.name
        warning = f"{error}: this node computes with {device} from now on; {error.restart_advice}"
        _log.warning("%s", warning)
        self.gpu_warning = "; ".join(filter(None, (warning, self.gpu_warning)))
        try:
            self.residents.give_to_kv_cache(self._added_kv_bytes)
            self.blocks.lose(self.residents.regions(), self.residents.regions())
        except GpuError as another:  # the remaining GPUs have too little memory for the KV cache
            return self._reduce_gpu_use(another)
        if self.relay is not None:
            self.relay.reset_sequences()
        return True

    def batch(self, job: Job) -> Batch:
        """See `Backend.batch`."""
        return NativeBatch(self, job)

    def exchange_workspace(self, workspace: WorkspaceTable, *, closing: bool) -> None:
        """Swap a batch's workspace with the spare one, so that the batch has the larger; if `closing`, the smaller.

        A spare is kept only when a GPU is used. There, page faults in a new workspace are a large part of prefill time.
        """
        spare = self._spare
        if (sum(workspace.sizes) > sum(spare.sizes)) == closing and self.gpu is not None:
            spare.threads = workspace.threads
            spare.stop = workspace.stop
            ours, theirs = (memoryview(table).cast("B") for table in (spare, workspace))
            ours[:], theirs[:] = bytes(theirs), bytes(ours)

    def place_rows(self, rows: NDArray[np.void], sequence: KvSequence, begin: int, end: int) -> None:
        """Fill in the positions, RoPE tables and KV cache addresses of a sequence's ``ROW`` entries."""
        positions = self.model.positions
        rows["pages"] = sequence.table_at
        rows["table_stride"] = sequence.table_stride
        rows["state"] = sequence.state_at
        rate = self.model.pooled_tokens if sequence.has_positions else 1
        first = begin - begin % rate
        rotary = sequence.positions(first, end)
        if isinstance(rotary, int):
            tables = positions.rotated(rotary, rotary + end - first, long=sequence.long, user=sequence, index=first)
        else:
            tables, kept = positions.rotated_to(rotary)
            sequence.keep(kept)
        if rate > 1:  # see block_rotation() in sparse_qsa.h
            tables[2:] = tables[:2, np.arange(end - first) // rate * rate]
        for name, addresses in zip(ROW[3:7], tables, strict=True):
            rows[name[0]] = addresses[begin - first :]
        rows["position"] = np.arange(begin, end)
        rows["scale"] = positions.query_scales(begin, end)
        rows["ahead"] = 0

    def serve(self, layer: int, experts: Sequence[Expert], rows: Sequence[Sequence[int]], hidden: Tensor) -> Tensor:
        """See `Backend.serve`."""
        width = hidden.shape[1]
        padding = -width % PANEL
        self._workspace.threads = self.threads.address
        self._workspace.count = len(hidden)
        x = hidden.float().contiguous()
        if padding:
            x = nn.functional.pad(x, (0, padding))
        addresses = array("Q", [expert.address for expert in experts])
        starts = array("i", accumulate(map(len, rows), initial=0))
        from_ = array("i", chain.from_iterable(rows))
        y = torch.empty(len(from_), width + padding, dtype=torch.float32)
        call = ServedCall(
            experts=addresses.buffer_info()[0],
            starts=starts.buffer_info()[0],
            expert_count=len(experts),
            rows=from_.buffer_info()[0],
            inputs=x.data_ptr(),
            outputs=y.data_ptr(),
        )
        try:
            done = self.residents.serve(self._workspace, layer, call)
        except GpuError as error:
            self._reduce_gpu_use(error)
            return self.serve(layer, experts, rows, hidden)
        if not done:
            raise MemoryError
        return (y[:, :width] if padding else y).to(hidden.dtype).contiguous()


class NativeBatch(Batch):
    """A `Batch` whose ``workspace`` belongs to the C library."""

    def __init__(self, engine: NativeBackend, job: Job) -> None:
        super().__init__(engine, job)
        self._engine = engine
        self._model = engine.model
        self.workspace = WorkspaceTable(threads=engine.threads.address, stop=job.stop)
        self.peers.workspace = addressof(self.workspace)
        self._missing = MissingExperts(engine, self.peers, self.workspace)
        self._memory = engine.blocks.memory
        self._lacked = False
        """Whether any layer computed here in this forward pass needed experts from a peer."""
        self._fitted = 0, 0
        """The number of rows, and of rows with logits, that the views below were made for."""
        self._table = memoryview(b"")
        self._chosen_view = np.zeros((0, 0, 0), np.int32)
        self._logit_rows: tuple[int, Sequence[Tensor]] = 0, ()
        self._runs: Sequence[Run] = ()
        self._shared: SharedPass | None = None
        self._input: Tensor | None = None
        self._result: tuple[Tensor, NDArray[np.int32]] | None = None
        """What the workspace's ``input``, ``result`` and ``result_rows`` point to."""

    def reserved(self, rows: Sequence[Row]) -> AbstractContextManager[object]:
        """Prepare a pass that the caller runs on `workspace`. The sequences are extended unless the block raises."""
        return self._reserved_rows(rows)

    def put_bytes(self, hidden: bytes) -> None:
        """Set the input of the next layer from float32 values. Raises `WireError` if their number is wrong."""
        between = self._between()
        if len(hidden) != between.nbytes:
            raise WireError("hidden states of the wrong size")
        between[:] = np.frombuffer(hidden, np.float32).reshape(between.shape)

    def close(self) -> None:
        """Free the workspace."""
        self._engine.exchange_workspace(self.workspace, closing=True)
        library().meshmoe_clear(byref(self.workspace))
        self._fitted = (0, 0)
        self._logit_rows = (0, ())
        self._input = None
        self._result = None

    def decode_multi_step(
        self, choose: Callable[[Sequence[Prediction]], Sequence[int]], sampling: Callable[[], bytes]
    ) -> None:
        """See `Batch.decode_multi_step`."""
        residents = self._engine.residents
        workspace = self.workspace
        layers = len(self._model.layers)
        sequences = self._columns.sequence
        passes = []
        whole = residents.addresses.all()
        follows = residents.offloads
        workspace.stop = None
        try:
            while (tokens := choose(self._tokens() if self._wanted.sampling else self.logits())) and whole:
                if self._wanted.sampling:
                    workspace.sampling = sampling()
                for at, one in enumerate(sequences):
                    place = one.length
                    if not place % BLOCK_TOKENS:
                        one.reserve(1, decode=True)
                    snapshot = one.snapshot(place, place + 1, decode=True).get(place, 0)
                    self._write_row(at, one, place, tokens[at], True, 0, snapshot)
                workspace.flags[0] = 0  # no indexer has run for these rows
                if self._run(0, layers) != layers:
                    break  # out of memory: an ordinary step finds the request to fail
                for one in sequences:
                    one.length = one.reading = one.length + 1
                passes.append(self._chosen_view.copy())
                if follows:
                    residents.called(passes[-1], 0)
                    residents.refresh()
        except NoBlocksError:
            pass  # an ordinary step frees blocks
        except GpuError as error:
            self._engine.recover(error)
        finally:
            workspace.stop = self._job.stop
            self._release()
            for one in sequences:
                one.truncate(one.length)  # drops what a failed pass reserved
            if passes:
                chosen = np.concatenate(passes, 1)
                if not follows:
                    residents.called(chosen, 0)
                self._count(chosen, [*self._columns.stats] * len(passes))

    def _write_row(
        self, at: int, sequence: KvSequence, place: int, token: int, logits: bool, ahead: int, snapshot: int = 0
    ) -> None:
        """Fill in one ``ROW`` entry for a token with an ordinary (not M-RoPE) position."""
        positions = self._model.positions
        rotary = sequence.positions(place, place + 1)
        assert isinstance(rotary, int)
        rotations = positions.rotations(rotary, long=sequence.long, user=sequence, index=place)
        addresses = sequence.table_at, sequence.state_at, snapshot, *rotations
        scale = positions.query_scale(place)
        numbers = place, token, logits, scale, ahead, sequence.table_stride
        _ROW.pack_into(self._table, at * _ROW.size, *addresses, *numbers)
        if self._model.pooled_tokens > 1 and sequence.has_positions:
            self._engine.place_rows(np.frombuffer(self._table, ROW)[at : at + 1], sequence, place, place + 1)

    def _open(self, rows: Sequence[Row], lengths: dict[KvSequence, int], runs: Sequence[Run]) -> None:
        columns = self._columns
        self._runs = runs
        self._fit(len(rows), sum(columns.logits))
        self.workspace.sampling = self._wanted.sampling or None
        self._result = None
        self._memory = self._engine.blocks.memory
        self._lacked = False
        for one, first, last, begin in runs:
            end = begin + last - first
            if last - first <= _FEW_ROWS and isinstance(one.positions(begin, end), int):
                for at, row in enumerate(rows[first:last]):
                    self._write_row(first + at, one, begin + at, row.token, row.logits, row.ahead)
            else:
                part = np.frombuffer(self._table, ROW)[first:last]
                self._engine.place_rows(part, one, begin, end)
                part["token"] = columns.token[first:last]
                part["wants_logits"] = columns.logits[first:last]
                part["snapshot"] = 0
                part["ahead"] = columns.ahead[first:last]
        if self._model.state_bytes:
            self._ask_for_snapshots(lengths, runs)

    def _ask_for_snapshots(self, lengths: dict[KvSequence, int], runs: Sequence[Run]) -> None:
        copies: dict[KvSequence, dict[int, int]] = {}
        for one, first, last, begin in runs:
            if one not in copies:
                copies[one] = one.snapshot(begin, lengths[one], decode=self._decode)
            for place, address in copies[one].items():
                if 0 <= place - begin < last - first:
                    np.frombuffer(self._table, ROW)["snapshot"][first + place - begin] = address

    def _fit(self, rows: int, logits: int) -> None:
        """Size the workspace and make views of it. Most steps have the previous step's shape and reuse its views."""
        workspace = self.workspace
        before = self._fitted
        self._fitted = (0, 0)
        if rows > before[0]:
            self._engine.exchange_workspace(workspace, closing=False)
        alike = before == (rows, logits)
        fit = (locked_library() if alike else library()).meshmoe_fit
        if not fit(addressof(workspace), addressof(self._engine.residents.model), rows, logits):
            raise MemoryError
        if not alike:
            self._table = _view(workspace.rows, rows * _ROW.size)
            shape = workspace.moe_layers, rows, self._model.top_k
            self._chosen_view = np.ndarray(shape, np.int32, _view(workspace.chosen, 4 * prod(shape)))
        self._fitted = rows, logits

    def _compute_with_images(self, begin: int, end: int, hidden_rows: Sequence[int] | None) -> None:
        if (group := self._engine.group) is not None and not self.alone:
            self._shared = group.open(self._columns, self._runs, begin, end, self._model.loop)
        try:
            super()._compute_with_images(begin, end, hidden_rows)
        finally:
            if self._shared is not None:
                self._shared.close()
                self._shared = None

    def _compute(self, begin: int, end: int) -> None:
        at = begin
        while True:
            self._yield_to_scheduler()
            self._check_memory()
            residents = self._engine.residents
            try:
                residents.expect(self._engine.routes.gpu_shares)
                residents.refresh()
                began = perf_counter()
                if self._shared is None:
                    found = self._run(at, end)
                    if found > at and self.workspace.count == 1:
                        self._engine.work = self._engine.work.plus(perf_counter() - began, layers=found - at)
                else:
                    found = self._shared.run(residents, self.workspace, at, end, self._between)
                    self._engine.work = self._engine.work.plus(self._shared.own_s, shared_bytes=self._shared.own_bytes)
                    if found > at:
                        moe = self._moe(at, found)
                        self._group_layers += (moe.stop - moe.start) * self._shared.followers_share
            except GpuError as error:
                self._engine.recover(error)
            self.computed_s += perf_counter() - began
            if found == end:
                moe = self._moe(begin, end)
                decode = self._columns.decode
                residents.called(self._chosen_view[moe], moe.start, None if all(decode) else np.logical_not(decode))
                return
            if found == NO_MEMORY:
                raise MemoryError
            at = found if found >= 0 else self._complete(-1 - found)

    def _check_memory(self) -> None:
        """Raise `PipelineError` if a GPU has failed while other work ran, so that the rows' addresses are void."""
        if self._memory is not self._engine.blocks.memory:
            raise PipelineError("the GPU lost this request's KV cache", forgotten=True)

    def _run(self, begin: int, end: int) -> int:
        """Call `ResidentExperts.run` with the best number of threads. Like it, this may stop before ``end``."""
        if any(self._columns.ahead) and not isinstance(self._memory, HostMemory):
            causal_end = causal_until(self._model, begin, end)
            if causal_end == begin < end:
                rows = np.frombuffer(self._table, ROW)
                model = self._engine.residents.model
                return run_on_cpu(model, self.workspace, begin, self._engine.blocks, rows, self._runs)
            end = causal_end
        run = partial(self._engine.residents.run, self.workspace, begin, end)
        return self._engine.threads.run_pass(run, self.workspace.count, (id(self._model), begin), end)

    def _complete(self, at: int) -> int:
        """Get the outputs of a layer that needs experts from peers. Returns the layer at which the pass goes on."""
        self._lacked = True
        self.computed_s += self._missing.compute(at, self._chosen_view[self._model.moe[at]])
        self._check_memory()
        return self._engine.residents.join(self.workspace, at)

    def _release(self) -> None:
        self._engine.residents.release(self.workspace)

    def _put(self, hidden: Tensor, rows: slice | list[int]) -> None:
        self._result = None
        if isinstance(rows, slice) and not self._decode:  # A GPU converts a chunk itself.
            self._input = hidden.to(self._model.dtype).contiguous()
            self.workspace.input = self._input.data_ptr()
        else:
            self._between()[rows] = hidden.float().numpy()
        if self._shared is not None:
            self._shared.known_layer = -1

    def _expect(self, end: int, rows: Sequence[int] | None) -> None:
        self._result = None
        if not self._decode:  # The relay reads a decode step's floats.
            self._prepare_result(rows)
            self.workspace.result_at = end

    def _prepare_result(self, rows: Sequence[int] | None) -> Tensor:
        listed = np.arange(len(self._rows), dtype=np.int32) if rows is None else np.array(rows, np.int32)
        result = torch.empty(len(listed), self._model.hidden, dtype=self._model.dtype)
        self._result = result, listed
        workspace = self.workspace
        workspace.result = result.data_ptr() or listed.ctypes.data  # An empty tensor has no address.
        workspace.result_rows = listed.ctypes.data
        workspace.result_count = len(listed)
        return result

    def _hidden(self, rows: Sequence[int] | None = None) -> Tensor:
        result = self._prepare_result(rows) if self._result is None else self._result[0]
        if self.workspace.input:
            self._convert(library().meshmoe_take_input)
        self._convert((locked_library() if self._decode else library()).meshmoe_give_result)
        return result

    def _between(self) -> NDArray[np.float32]:
        if self.workspace.input:
            self._convert(library().meshmoe_take_input)
        return self._floats(self._model.between, len(self._rows), self._model.hidden)

    def _convert(self, function: Callable[[int, int], None]) -> None:
        function(addressof(self._engine.residents.model), addressof(self.workspace))

    def _tokens(self) -> Sequence[int]:
        tokens: list[int] = (c_int32 * self._fitted[1]).from_address(self.workspace.tokens)[:]
        return tokens

    def logits(self) -> Sequence[Tensor]:
        """See `Batch.logits`."""
        address, rows = self._logit_rows
        wanted = self._fitted[1]
        if wanted and (address != self.workspace.logits or len(rows) < wanted):
            rows = torch.from_numpy(self._floats("logits", wanted, self._model.logits)).unbind()
            self._logit_rows = self.workspace.logits, rows
        return rows[:wanted]

    def _floats(self, name: str, rows: int, columns: int) -> NDArray[np.float32]:
        """Return a view of a workspace buffer, without the padding at the end of each row."""
        wide = -(-columns // PANEL) * PANEL
        whole = np.ctypeslib.as_array(cast(getattr(self.workspace, name), POINTER(c_float)), (rows, wide))
        return whole[:, :columns]

    def _chosen(self) -> NDArray[np.int32]:
        return self._chosen_view

    def _resident_mask(self, chosen: NDArray[np.int32]) -> NDArray[np.bool_] | None:
        if not self._lacked:
            return None
        addresses = self._engine.residents.addresses
        held: NDArray[np.bool_] = (chosen >= 0) & (addresses[np.arange(len(chosen))[:, None, None], chosen] != 0)
        return held


def _divided(model: NativeModel, kv_bytes: int, mtp_block_bytes: int, blocks_bytes: int = 0) -> tuple[int, int]:
    """Return the parts of a KV cache for the model's blocks and for its states. The MTP layer has the rest."""
    own_bytes, least_bytes = (
        size - size * mtp_block_bytes // (mtp_block_bytes + model.block_bytes) for size in (kv_bytes, blocks_bytes)
    )
    return split_budget(own_bytes, model.block_bytes, model.state_bytes, least_bytes)


def _view(address: int, size_bytes: int) -> memoryview:
    """Return a view of memory that the library owns."""
    return memoryview((c_char * size_bytes).from_address(address))
