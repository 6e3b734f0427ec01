"""Computes a layer whose router has selected experts that only peers hold."""

from __future__ import annotations

from ctypes import POINTER, byref, c_float, cast
from functools import partial
from time import perf_counter
from typing import Protocol

import numpy as np
import torch
from numpy.typing import NDArray

from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.backends.peer_calls import DirectCaller, PeerCalls
from meshmoe.native.library import WorkspaceTable, library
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
        self._computed_s = 0.0
        if direct is None or not direct.experts(self._peers, self._model.moe[at], partial(self._own_experts, at)):
            self._ask_experts(at, chosen)
        return self._computed_s

    def _own_experts(self, at: int) -> None:
        began = perf_counter()
        if library().meshmoe_experts(byref(self._engine.residents.model), byref(self._workspace), at) < 0:
            raise MemoryError
        self._computed_s += perf_counter() - began

    def _ask_experts(self, at: int, chosen: NDArray[np.int32]) -> None:
        """Fill in the outputs of all of a layer's selected experts, local and remote, with failover."""
        moe = self._model.moe[at]
        rows = len(chosen)
        away = (chosen >= 0) & (self._engine.residents.addresses[moe][chosen] == 0)
        if not away.any():  # the experts became resident during a failed call to a peer
            self._own_experts(at)
            return
        # Replies are ordered by expert and then by row.
        places = np.argwhere(away)
        places = places[np.argsort(chosen[away], kind="stable")]
        wanted: dict[int, list[int]] = {}
        for row, place in places.tolist():
            wanted.setdefault(int(chosen[row, place]), []).append(row)
        hidden = torch.from_numpy(self._floats(self._workspace.normed, rows)).to(self._model.dtype, copy=True)
        call = self._peers.ask(moe, hidden, wanted)
        try:
            self._own_experts(at)
        except BaseException:
            call.abandon()
            raise
        found = torch.cat([*self._peers.outputs(call).values()]).float().numpy()
        outputs = self._floats(self._workspace.outputs, rows * self._model.top_k)
        outputs[places[:, 0] * self._model.top_k + places[:, 1]] = found

    def _floats(self, address: int, rows: int) -> NDArray[np.float32]:
        """Return a view of the experts' inputs or outputs, without the padding at the end of each row."""
        width = self._model.expert_hidden
        return np.ctypeslib.as_array(cast(address, POINTER(c_float)), (rows, width + -width % PANEL))[:, :width]
