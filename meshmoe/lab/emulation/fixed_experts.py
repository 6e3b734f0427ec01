"""Like `meshmoe.lab.emulation.fixed_plan`, but the node loads its experts immediately and makes no custody claims.

Custody costs a few milliseconds on one thread for each of thousands of experts, and tokens never wait for it. A
benchmark can skip that cost when all its nodes have the model's files and none leaves.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import trio

from meshmoe.core.resources import cores
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.lab.emulation import fixed_plan as following
from meshmoe.network.network import Network
from meshmoe.node import worker
from meshmoe.sharing.drivers.custody.driver import CustodyDriver
from meshmoe.sharing.weights.source import ModelSource

_AT_ONCE = 256
"""The number of experts added to the pool between two yields to the event loop."""


class Holder(CustodyDriver):
    """A custody driver that only loads the experts of the first plan."""

    def __init__(self, network: Network, source: ModelSource, model: LoadedModel, *others: Any, **options: Any) -> None:
        super().__init__(network, source, model, *others, **options)
        self._load = partial(model.load_expert, source.source)

    async def run(self) -> None:
        """See `CustodyDriver.run`."""
        await self._follows.wait()
        wanted = sorted(self.wanted)
        with ThreadPoolExecutor(cores()) as threads:
            for at in range(0, len(wanted), _AT_ONCE):
                some = wanted[at : at + _AT_ONCE]
                loaded: list[Any] = await trio.to_thread.run_sync(list, threads.map(self._load, some))
                for expert, weights in zip(some, loaded, strict=True):
                    self._pool.add(expert, weights)


if __name__ == "__main__":
    vars(worker)["CustodyDriver"] = Holder
    following.main()
