"""Computes a layer whose router has selected experts that only peers hold.

The pass pauses after the router. A GPU goes on with its own experts and keeps their outputs, so only the experts' input
and the peers' outputs pass through the workspace.
"""

from __future__ import annotations

from ctypes import POINTER, byref, c_float, cast
from functools import partial
from time import perf_counter
from typing import Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.backends.peer_calls import AskedExperts, DirectCaller, PeerCalls
from meshmoe.native.library import WorkspaceTable, locked_library
from meshmoe.native.matrix import PANEL

_PARTS_MAX = 4
_PART_BYTES_MIN = 2 << 20
"""A large call is divided by rows, so that encrypting, sending, computing and storing overlap. Each part reads the
experts again, which would slow down a holder if there were many."""


class CallingEngine(Protocol):
    """The part of the native backend that `MissingExperts` uses."""

    model: NativeModel
    residents: ResidentExperts
    direct: DirectCaller | None


class MissingExperts:
    """Makes one batch's remote expert calls, and stores the replies in its workspace."""

    def __init__(self, engine: CallingEngine, peers: PeerCalls, workspace: WorkspaceTable) -> None:
        self._engine = engine
        self._model = engine.model
        self._peers = peers
        self._workspace = workspace
        self._computed_s = 0.0

    def compute(self, at: int, chosen: NDArray[np.int32]) -> float:
        """Fill in the outputs of the ``[rows, k]`` experts of a layer. Returns the seconds of local computation."""
        direct = self._engine.direct
        self._engine.residents.hold(self._workspace)
        self._computed_s = 0.0
        if direct is None or not direct.experts(self._peers, self._model.moe[at], partial(self._compute_resident, at)):
            self._ask_experts(at, chosen)
        return self._computed_s

    def _compute_resident(self, at: int) -> None:
        began = perf_counter()
        if not self._engine.residents.compute_resident(self._workspace, at):
            raise MemoryError
        self._computed_s += perf_counter() - began

    def _ask_experts(self, at: int, chosen: NDArray[np.int32]) -> None:
        """Fill in the outputs of all of a layer's selected experts, local and remote, with failover."""
        moe = self._model.moe[at]
        away = (chosen >= 0) & (self._engine.residents.addresses[moe][chosen] == 0)
        # There are none if the experts became resident during a failed call to a peer.
        pairs = np.flatnonzero(away).astype(np.int32)
        size_bytes = len(pairs) * self._model.expert_hidden * self._model.dtype.itemsize
        count = max(1, min(_PARTS_MAX, size_bytes // _PART_BYTES_MIN))
        parts = list[tuple[AskedExperts, dict[int, NDArray[np.int32]]]]()
        try:
            for own in np.array_split(pairs, count):
                if len(own):
                    parts.append(self._ask_part(moe, chosen, own, count))
            self._compute_resident(at)
            for number, (pending, places) in enumerate(parts):
                for expert, outputs in self._peers.outputs(pending, rounds=int(not number)).items():
                    self._store(at, outputs.contiguous(), places[expert])
        finally:
            for pending, _ in parts:
                pending.call.abandon()

    def _ask_part(
        self, moe: int, chosen: NDArray[np.int32], pairs: NDArray[np.int32], parts: int
    ) -> tuple[AskedExperts, dict[int, NDArray[np.int32]]]:
        """Call peers for some ascending indices into ``chosen``. Returns the call, and each expert's indices."""
        top_k = self._model.top_k
        first = int(pairs[0]) // top_k
        hidden = self._inputs()[first : int(pairs[-1]) // top_k + 1].to(self._model.dtype, copy=True)
        pairs = pairs[np.argsort(chosen.ravel()[pairs], kind="stable")]
        experts, starts = np.unique(chosen.ravel()[pairs], return_index=True)
        places = dict(zip(experts.tolist(), np.split(pairs, starts[1:]), strict=True))
        wanted = {expert: (own // top_k - first).tolist() for expert, own in places.items()}
        return self._peers.ask(moe, hidden, wanted, parts), places

    def _inputs(self) -> Tensor:
        """Return a view of the experts' inputs, without the padding at the end of each row."""
        width = self._model.expert_hidden
        shape = self._workspace.count, width + -width % PANEL
        return torch.from_numpy(np.ctypeslib.as_array(cast(self._workspace.normed, POINTER(c_float)), shape))[:, :width]

    def _store(self, at: int, outputs: Tensor, places: NDArray[np.int32]) -> None:
        model = byref(self._engine.residents.model)
        workspace = byref(self._workspace)
        locked_library().meshmoe_store_outputs(model, workspace, at, outputs.data_ptr(), places.tobytes(), len(places))
