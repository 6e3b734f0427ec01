"""The engine on the host: what its batches share, and forwards that the C library computes."""

from __future__ import annotations

import logging
import struct
from array import array
from collections.abc import Callable, Collection, Sequence
from ctypes import POINTER, addressof, byref, c_char, c_float, c_void_p, cast
from functools import partial
from itertools import accumulate, chain
from math import prod
from time import perf_counter
from typing import NoReturn
from weakref import finalize

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.base import Backend, Batch, Run
from meshmoe.engine.backends.expert_pool import Expert, ExpertPool
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.backends.native.mtp import MtpDrafts, MtpModel
from meshmoe.engine.kvcache.blocks import (
    BLOCK_TOKENS,
    ROWS_MAX,
    BlockPool,
    HostMemory,
    KvSequence,
    Memory,
    NoBlocksError,
    Row,
)
from meshmoe.engine.remote_interface import PipelineError, RemoteExperts
from meshmoe.engine.runtime.job import Job
from meshmoe.engine.speculative import AUTO, DraftMode
from meshmoe.native.gpu import GpuError, GpuUse
from meshmoe.native.library import ROW, LayerTable, ModelTable, ThreadPool, WorkspaceTable, library, locked_library
from meshmoe.native.matrix import PANEL

_log = logging.getLogger(__name__)

_NO_MEMORY = -1_000_000

_ROW = struct.Struct("".join({"i8": "q", "i4": "i", "f4": "f"}[kind] for _, kind in ROW))

_FEW_ROWS = 16
"""So many rows of a sequence are written one by one sooner than by numpy."""


class NativeBackend(Backend):
    """An engine whose forwards the C library computes.

    Attributes:
        model: The model.
        residents: The experts that the library may use.
    """

    def __init__(
        self,
        residents: ResidentExperts,
        remote: RemoteExperts | None,
        kv_bytes: int,
        threads: ThreadPool,
        drafts: DraftMode = AUTO,
        mtp: MtpModel | None = None,
    ) -> None:
        model = residents.native
        # The layer that guesses tokens has as much room for a token's keys and values as the others.
        own_bytes = 0 if mtp is None else mtp.native.block_bytes
        mtp_bytes = kv_bytes * own_bytes // (own_bytes + model.block_bytes)
        memories = residents.memory, partial(residents.memory, states=True)
        blocks = BlockPool.for_sequences(model.block_bytes, model.state_bytes, kv_bytes - mtp_bytes, *memories)
        super().__init__(model, blocks, remote, threads, drafts)
        self.mtp = None if mtp is None else MtpDrafts(mtp, mtp_bytes, threads)
        self.model, self.pauses = model, len(model.layers)
        self.residents = residents
        self._workspace = WorkspaceTable()
        self._spare = WorkspaceTable()
        finalize(self, library().meshmoe_clear, byref(self._spare)).atexit = False

    @property
    def gpu(self) -> GpuUse | None:
        """See `Backend.gpu`."""
        return self.residents.use()

    @property
    def rows_max(self) -> int:
        """See `Backend.rows_max`: layers that guess count on short steps."""
        return ROWS_MAX if self.mtp is not None else self.residents.rows_max

    @property
    def placed(self) -> Collection[ExpertId]:
        """See `Backend.placed`."""
        return self.residents.placed

    def refresh(self) -> None:
        """`ResidentExperts.refresh` outside a pass; the engine goes on without a card that fails at it."""
        try:
            self.residents.refresh()
        except GpuError as error:
            self._reduce_gpu_use(error)
            self.refresh()

    def recover(self, error: GpuError) -> NoReturn:
        """Go on after a pass that a card has not computed: on the card with fewer experts, or without it.

        Raises:
            PipelineError: Always: the texts of that pass have to be read again.
        """
        raise PipelineError(str(error), forgotten=self._reduce_gpu_use(error)) from error

    def _reduce_gpu_use(self, error: GpuError) -> bool:
        """Have less on the card, or nothing; returns whether it is lost."""
        before, self.residents = self.residents, self.residents.after(error)
        if self.residents is before:
            return False
        try:
            self.blocks.lose(self.residents.memory, partial(self.residents.memory, states=True))
        except GpuError as another:  # the cards that are left have no room for keys and values
            return self._reduce_gpu_use(another)
        if self.relay is not None:
            self.relay.reset_sequences()
        gpu = self.gpu
        _log.warning("%s: this node computes with %s from now on", error, "its processor" if gpu is None else gpu.name)
        return True

    def batch(self, job: Job) -> Batch:
        """See `Backend.batch`."""
        return NativeBatch(self, job)

    def exchange_workspace(self, workspace: WorkspaceTable, *, closing: bool) -> None:
        """Give a batch the larger of its own and the spare working memory; the smaller if it is ``closing``.

        Only beside a card is one kept: there, touching the pages of a new one is a good part of a prompt's time.
        """
        spare = self._spare
        if (sum(workspace.sizes) > sum(spare.sizes)) == closing and self.gpu is not None:
            spare.threads, spare.stop = workspace.threads, workspace.stop
            ours, theirs = (memoryview(table).cast("B") for table in (spare, workspace))
            ours[:], theirs[:] = bytes(theirs), bytes(ours)

    def place_rows(self, rows: NDArray[np.void], sequence: KvSequence, begin: int, end: int) -> None:
        """Say in ``ROW``s where positions of a sequence stand, and where its keys and values lie."""
        positions = self.model.positions
        rows["pages"], rows["state"] = sequence.table_at, sequence.state_at
        turned = sequence.turned(begin, end)
        if isinstance(turned, int):
            tables = positions.rotated(turned, turned + end - begin, long=sequence.long)
        else:
            tables, kept = positions.turned(turned)
            sequence.keep(kept)
        for name, addresses in zip(ROW[3:7], tables, strict=True):
            rows[name[0]] = addresses
        rows["position"], rows["scale"] = np.arange(begin, end), positions.query_scales(begin, end)
        rows["ahead"] = 0

    def serve(self, layer: int, experts: Sequence[Expert], rows: Sequence[Sequence[int]], hidden: Tensor) -> Tensor:
        """See `Backend.serve`."""
        width = hidden.shape[1]
        padding = -width % PANEL
        self._workspace.threads, self._workspace.count = self.threads.address, len(hidden)
        x = hidden.float().contiguous()
        if padding:
            x = nn.functional.pad(x, (0, padding))
        addresses = array("Q", [expert.address for expert in experts])
        starts = array("i", accumulate(map(len, rows), initial=0))
        from_ = array("i", chain.from_iterable(rows))
        y = torch.empty(len(from_), width + padding, dtype=torch.float32)
        told = (
            *(addresses.buffer_info()[0], starts.buffer_info()[0], len(experts), from_.buffer_info()[0]),
            *(x.data_ptr(), y.data_ptr()),
        )
        try:
            done = self.residents.serve(self._workspace, layer, told)
        except GpuError as error:
            self._reduce_gpu_use(error)
            return self.serve(layer, experts, rows, hidden)
        if not done:
            raise MemoryError
        return (y[:, :width] if padding else y).to(hidden.dtype).contiguous()


class NativeBatch(Batch):
    """See `Batch`."""

    def __init__(self, engine: NativeBackend, job: Job) -> None:
        super().__init__(engine, job)
        self._engine, self._model = engine, engine.model
        self._workspace = WorkspaceTable(threads=engine.threads.address, stop=job.stop)
        self.peers.workspace = addressof(self._workspace)
        self._memory = engine.blocks.memory
        self._lacked = False
        """Whether a layer that this forward has computed here has lacked experts."""
        self._fitted = 0, 0
        """The rows, and those of them with logits, that the views below are of."""
        self._table = memoryview(b"")
        self._chosen_view = np.zeros((0, 0, 0), np.int32)
        self._logit_rows: tuple[int, Sequence[Tensor]] = 0, ()

    def close(self) -> None:
        """Give the working memory back."""
        self._engine.exchange_workspace(self._workspace, closing=True)
        library().meshmoe_clear(byref(self._workspace))
        self._fitted, self._logit_rows = (0, 0), (0, ())

    def decode_burst(self, choose: Callable[[Sequence[Tensor]], Sequence[int]]) -> None:
        """See `Batch.decode_burst`."""
        residents, workspace, layers = self._engine.residents, self._workspace, len(self._model.layers)
        sequences, passes = self._columns.sequence, []
        whole, workspace.stop = residents.addresses.all(), None
        try:
            while (tokens := choose(self._logits())) and whole:
                for at, one in enumerate(sequences):
                    place = one.length
                    if not place % BLOCK_TOKENS:
                        one.reserve(1)
                    snapshot = one.snapshot(place, place + 1, decode=True).get(place, 0)
                    self._write_row(at, one, place, tokens[at], True, 0, snapshot)
                workspace.flags[0] = 0  # no indexer has run for these rows
                if residents.run(workspace, 0, layers) != layers:
                    break  # without memory: an ordinary step finds out for whom
                for one in sequences:
                    one.length = one.reading = one.length + 1
                passes.append(self._chosen_view.copy())
        except NoBlocksError:
            pass  # an ordinary step makes room
        except GpuError as error:
            self._engine.recover(error)
        finally:
            workspace.stop = self._job.stop
            for one in sequences:
                one.truncate(one.length)  # of a pass that has failed
            if passes:
                chosen = np.concatenate(passes, 1)
                residents.called(chosen, 0)
                self._count(chosen, [*self._columns.stats] * len(passes))

    def _write_row(
        self, at: int, sequence: KvSequence, place: int, token: int, logits: bool, ahead: int, snapshot: int = 0
    ) -> None:
        """Write a ``ROW`` of the batch that is rotated as text is."""
        positions, turned = self._model.positions, sequence.turned(place, place + 1)
        assert isinstance(turned, int)
        addresses = sequence.table_at, sequence.state_at, snapshot, *positions.rotations(turned, long=sequence.long)
        scale = positions.query_scale(place)
        _ROW.pack_into(self._table, at * _ROW.size, *addresses, place, token, logits, scale, ahead, 0)

    def _open(self, rows: Sequence[Row], lengths: dict[KvSequence, int], runs: Sequence[Run]) -> None:
        columns = self._columns
        self._fit(len(rows), sum(columns.logits))
        self._memory, self._lacked = self._engine.blocks.memory, False
        for one, first, last, begin in runs:
            end = begin + last - first
            if last - first <= _FEW_ROWS and isinstance(one.turned(begin, end), int):
                for at, row in enumerate(rows[first:last]):
                    self._write_row(first + at, one, begin + at, row.token, row.logits, row.ahead)
            else:
                part = np.frombuffer(self._table, ROW)[first:last]
                self._engine.place_rows(part, one, begin, end)
                part["token"], part["wants_logits"] = columns.token[first:last], columns.logits[first:last]
                part["snapshot"], part["ahead"] = 0, columns.ahead[first:last]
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
        """Have working memory, and views of it; most steps are like the one before, and keep its views."""
        workspace, before, self._fitted = self._workspace, self._fitted, (0, 0)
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

    def _compute(self, begin: int, end: int) -> None:
        at = begin
        while True:
            self._look()
            if self._memory is not self._engine.blocks.memory:
                raise PipelineError("what a card knew of a text is lost", forgotten=True)
            residents = self._engine.residents
            try:
                residents.refresh()
                began = perf_counter()
                found = residents.run(self._workspace, at, end)
            except GpuError as error:
                self._engine.recover(error)
            self.computed_s += perf_counter() - began
            if found == end:
                moe = self._moe(begin, end)
                residents.called(self._chosen_view[moe], moe.start)
                return
            if found == _NO_MEMORY:
                raise MemoryError
            at = found if found >= 0 else self._complete(-1 - found)

    def _complete(self, at: int) -> int:
        """End a layer that lacks experts; returns the next."""
        direct, self._lacked = self._engine.direct, True
        if direct is None or not direct.experts(self.peers, self._model.moe[at], partial(self._own_experts, at)):
            self._ask_experts(at)
        if not library().meshmoe_join(byref(self._engine.residents.model), byref(self._workspace), at):
            raise MemoryError
        return at + 1

    def _own_experts(self, at: int) -> None:
        began = perf_counter()
        if library().meshmoe_experts(byref(self._engine.residents.model), byref(self._workspace), at) < 0:
            raise MemoryError
        self.computed_s += perf_counter() - began

    def _ask_experts(self, at: int) -> None:
        """Have the outputs of all experts of a layer, wherever they are and whoever fails."""
        moe, rows = self._model.moe[at], len(self._rows)
        chosen = self._chosen()[moe]
        away = (chosen >= 0) & (self._engine.residents.addresses[moe][chosen] == 0)
        if not away.any():  # they have come while a peer was asked in vain
            self._own_experts(at)
            return
        # In the order of experts, and of each one's rows: that is the order of the answers.
        places = np.argwhere(away)
        places = places[np.argsort(chosen[away], kind="stable")]
        wanted: dict[int, list[int]] = {}
        for row, place in places.tolist():
            wanted.setdefault(int(chosen[row, place]), []).append(row)
        width = self._model.expert_hidden
        hidden = torch.from_numpy(self._floats("normed", rows, width)).to(self._model.dtype, copy=True)
        call = self.peers.ask(moe, hidden, wanted)
        try:
            self._own_experts(at)
        except BaseException:
            call.abandon()
            raise
        found = torch.cat([*self.peers.outputs(call).values()]).float().numpy()
        outputs = self._floats("outputs", rows * self._model.top_k, width)
        outputs[places[:, 0] * self._model.top_k + places[:, 1]] = found

    def _put(self, hidden: Tensor, rows: slice | list[int]) -> None:
        self._floats(self._model.between, len(self._rows), self._model.hidden)[rows] = hidden.float().numpy()

    def _hidden(self) -> Tensor:
        x = torch.from_numpy(self._floats(self._model.between, len(self._rows), self._model.hidden))
        return x.to(self._model.dtype, copy=True)

    def _logits(self) -> Sequence[Tensor]:
        (address, rows), wanted = self._logit_rows, self._fitted[1]
        if wanted and (address != self._workspace.logits or len(rows) < wanted):
            rows = torch.from_numpy(self._floats("logits", wanted, self._model.logits)).unbind()
            self._logit_rows = self._workspace.logits, rows
        return rows[:wanted]

    def _floats(self, name: str, rows: int, columns: int) -> NDArray[np.float32]:
        """Rows of the working memory, without what pads them to whole panels."""
        wide = -(-columns // PANEL) * PANEL
        whole = np.ctypeslib.as_array(cast(getattr(self._workspace, name), POINTER(c_float)), (rows, wide))
        return whole[:, :columns]

    def _chosen(self) -> NDArray[np.int32]:
        return self._chosen_view

    def _here(self, chosen: NDArray[np.int32]) -> NDArray[np.bool_] | None:
        if not self._lacked:
            return None
        addresses = self._engine.residents.addresses
        held: NDArray[np.bool_] = (chosen >= 0) & (addresses[np.arange(len(chosen))[:, None, None], chosen] != 0)
        return held


def _view(address: int, size_bytes: int) -> memoryview:
    """Memory of the library."""
    return memoryview((c_char * size_bytes).from_address(address))


class ResidentExperts:
    """Which experts the library may use: the pool's residents as a table of addresses, for one engine.

    The pool changes on other threads, the library reads on the compute thread without the interpreter's lock. So the
    table is brought up to date between two calls of the library only, and keeps every expert alive that it names.

    Attributes:
        native: The model.
        model: The library's description of it, with this engine's experts.
        addresses: uint64 ``[MoE layers, experts]``; 0 for what is not here.
        rows_max: Of a pass; it never becomes less.
    """

    def __init__(self, model: NativeModel, pool: ExpertPool) -> None:
        self.native, self._pool = model, pool
        self._changes = -1
        """The number of the pool's last change that was taken in."""
        self._kept: dict[ExpertId, Expert] = {}
        self.rows_max = ROWS_MAX
        layers = (LayerTable * len(model.layers))(*model.layers)
        moe = [layer for layer in layers if layer.moe >= 0]
        self.addresses = np.zeros((len(moe), max(int(layer.expert_count) for layer in moe)), np.uint64)
        for layer in moe:
            layer.experts = self.addresses[layer.moe].ctypes.data
        self._layers = layers
        self.model = ModelTable.from_buffer_copy(model.table)
        self.model.layers = addressof(layers)

    @property
    def placed(self) -> dict[ExpertId, int]:
        """Experts on a card, too, and their bytes."""
        return {}

    def memory(self, blocks: int, block_bytes: int, *, states: bool = False) -> Memory:
        """Where keys and values lie, or states."""
        return HostMemory(blocks, block_bytes)

    def refresh(self) -> None:
        """Take in what has changed."""
        if self._changes == self._pool.changes:
            return
        self._changes = self._pool.changes  # first: what changes from now on is taken in next time
        kept = self._pool.weights()
        self.addresses[:] = 0
        for expert, weights in kept.items():
            self.addresses[expert.layer, expert.index] = weights.address
        self._kept = kept

    def run(self, workspace: WorkspaceTable, begin: int, end: int) -> int:
        """Compute layers for a batch: see ``meshmoe_run``."""
        return int(library().meshmoe_run(byref(self.model), byref(workspace), begin, end))

    @property
    def run_by(self) -> tuple[c_void_p, int]:
        """The library's function that does so, and where its first argument lies."""
        return cast(library().meshmoe_run, c_void_p), addressof(self.model)

    def serve(self, workspace: WorkspaceTable, layer: int, told: Sequence[int]) -> int:
        """Compute experts for a peer: see ``meshmoe_serve``, whose last arguments are ``told``."""
        return int(library().meshmoe_serve(byref(self.model), byref(workspace), *told))

    def called(self, chosen: NDArray[np.int32], first: int) -> None:
        """Hear what rows have chosen: ``[MoE layers, rows, k]`` from the ``first`` layer on, -1 for none."""

    def use(self) -> GpuUse | None:
        """The use of a card's memory now; None without a card. On any thread."""
        return None

    def after(self, error: GpuError) -> ResidentExperts:
        """The residents to go on with after a `GpuError`: the same, or others without a card."""
        raise error
