"""Computes a layer whose router has selected experts that only peers hold.

The pass pauses after the router. A GPU goes on with its own experts and keeps their outputs, so only the experts' input
and the peers' outputs pass through the workspace.
"""

from __future__ import annotations

from ctypes import POINTER, c_float, cast
from functools import partial
from time import perf_counter
from typing import Protocol

import numpy as np
import torch
from numpy.typing import NDArray

from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.backends.peer_calls import DirectCaller, PeerCalls
from meshmoe.native.library import WorkspaceTable
from meshmoe.native.matrix import PANEL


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
        rows = len(chosen)
        away = (chosen >= 0) & (self._engine.residents.addresses[moe][chosen] == 0)
        if not away.any():  # the experts became resident during a failed call to a peer
            self._compute_resident(at)
            return
        # Replies are ordered by expert and then by row.
        pairs = np.flatnonzero(away)
        pairs = pairs[np.argsort(chosen.ravel()[pairs], kind="stable")]
        experts, starts = np.unique(chosen.ravel()[pairs], return_index=True)
        places = dict(zip(experts.tolist(), np.split(pairs, starts[1:]), strict=True))
        wanted = {expert: (own // self._model.top_k).tolist() for expert, own in places.items()}
        hidden = torch.from_numpy(self._floats(self._workspace.normed, rows)).to(self._model.dtype, copy=True)
        call = self._peers.ask(moe, hidden, wanted)
        try:
            self._compute_resident(at)
        except BaseException:
            call.abandon()
            raise
        outputs = self._floats(self._workspace.outputs, rows * self._model.top_k)
        for expert, found in self._peers.outputs(call).items():  # One at a time, the floats stay in the CPU's cache.
            outputs[places[expert]] = found.float().numpy()

    def _floats(self, address: int, rows: int) -> NDArray[np.float32]:
        """Return a view of the experts' inputs or outputs, without the padding at the end of each row."""
        width = self._model.expert_hidden
        return np.ctypeslib.as_array(cast(address, POINTER(c_float)), (rows, width + -width % PANEL))[:, :width]
