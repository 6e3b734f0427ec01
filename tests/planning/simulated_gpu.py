"""Replays recorded routing through `ExpertPolicy`. It is a simulation: it counts calls, and times nothing."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from meshmoe.engine.backends.native.offload.policy import ExpertPolicy
from meshmoe.planning.responses import Exchange, Routing


class Bus(NamedTuple):
    """The link between RAM and a simulated GPU.

    Attributes:
        experts_per_step: The uploads that may start after one step.
        upload_cost: See `ExpertPolicy.moves`.
    """

    experts_per_step: int
    upload_cost: float


WIDE_BUS = Bus(64, 1.0)
"""PCIe 4.0 x16: about 25 GB/s, for experts of 3.5 MB and steps of 10 ms."""

NARROW_BUS = Bus(8, 1.0)
"""PCIe 3.0 x4: about 3 GB/s, for the same."""


class Tally(NamedTuple):
    """The decode steps' expert calls, those of them that missed the GPU, and the uploads."""

    calls: int
    misses: int
    uploads: int

    @property
    def miss_share(self) -> float:
        """The share of the calls that the CPU computed."""
        return self.misses / self.calls


class SimulatedGpu:
    """A GPU whose experts an `ExpertPolicy` chooses. It starts with random ones.

    An evicted expert is gone at once. An upload runs during the next step, and serves the one after that.

    Attributes:
        policy: The policy.
        inside: ``[layers, experts]``, the experts that can serve the next step.
    """

    def __init__(self, layers: int, experts: int, share: float, bus: Bus = WIDE_BUS) -> None:
        """Make room for a ``share`` of the experts, which are all of one size."""
        self.policy = ExpertPolicy(layers, experts)
        order = np.random.default_rng(0).permutation(layers * experts)
        self.inside = (order < share * len(order)).reshape(layers, experts)
        self._outside = ~self.inside
        self._arriving = list[int]()
        self._bus = bus

    def step(self, rows: Routing, prompt_rows: NDArray[np.bool_] | None = None) -> Tally:
        """Compute one pass, and then make the policy's moves. ``prompt_rows`` is as for `ExpertPolicy.note`."""
        decoded = rows if prompt_rows is None else rows[~prompt_rows]
        layers = np.arange(len(self.inside))
        served = self.inside[layers[:, None], decoded][decoded >= 0]
        self.policy.note(rows.transpose(1, 0, 2), 0, prompt_rows)
        self.inside.put(self._arriving, True)
        moves = self.policy.moves(self.inside, self._outside, np.ones_like(layers), 0, *self._bus)
        self.inside.put(moves.evicted, False)
        self._outside.put(moves.evicted, True)
        self._outside.put(moves.uploaded, False)
        self._arriving = moves.uploaded
        return Tally(len(served), int((~served).sum()), len(moves.uploaded))

    def serve(self, exchanges: Sequence[Exchange], concurrency: int = 1) -> Tally:
        """Serve requests in their order. A prompt takes one pass, together with a token of each running response."""
        waiting = deque(exchanges)
        running = list[Routing]()
        tallies = []
        while waiting or running:
            rows = [response[:1] for response in running]
            decode_rows = len(rows)
            running = [response[1:] for response in running if len(response) > 1]
            if waiting and decode_rows < concurrency:
                prompt, response = waiting.popleft()
                rows.append(prompt)
                running.append(response)
            joined = np.concatenate(rows)
            tallies.append(self.step(joined, np.arange(len(joined)) >= decode_rows))
        return Tally(*map(sum, zip(*tallies, strict=True)))
