"""Several whole nodes in one process: real sockets on loopback, real engines, one trio loop."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import torch
import trio

from meshmoe.core.config import Capacity
from meshmoe.core.errors import MeshmoeError, NotReadyError
from meshmoe.core.ids import NodeId
from meshmoe.core.token import parse_peer
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.engine import open_engine
from meshmoe.engine.generation import FinishEvent, GenerationRequest, SamplingParams, TokenEvent
from meshmoe.engine.loaded_model import load_model
from meshmoe.mesh.table.events import Request
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.node.measure.speeds import SpeedSource
from meshmoe.node.node import Node
from meshmoe.state.settings import NodeSettings
from tests.node.speeds import FixedSpeeds

torch.set_num_threads(1)

READY_TIMEOUT_S = 300.0
"""The first node of a machine compiles kernels, which takes a minute where others compute beside it."""

GREEDY = SamplingParams(max_tokens=12, ignore_eos=True, logprobs=0)
SEEDED = SamplingParams(max_tokens=12, ignore_eos=True, logprobs=0, temperature=0.9, top_p=0.95, seed=7)


def settings(directory: Path, name: str, model: Path | None, share: float, **changes) -> NodeSettings:
    given = {
        "node": NodeId(name),
        "listen": ("127.0.0.1", 0),
        "model": model,
        "capacity": Capacity(share=share),
        "socket_path": directory / f"{name}.sock",
        "state_dir": directory / name,
        "cache_dir": directory / "cache",
    }
    return NodeSettings(**{**given, **changes})


def make_node(given: NodeSettings, speeds: SpeedSource | None = None, **options) -> Node:
    """Create a node with fixed speeds. Only tests of the measuring pass ``SpeedSource()``."""
    return Node(given, speeds=speeds or FixedSpeeds(links=given.links), **options)


def is_on_its_way(node: Node) -> bool:
    """Whether a node refuses requests for a reason that passes by itself."""
    try:
        node.shared.require_ready()
    except NotReadyError:
        return not node.is_stopping and not (node.worker is not None and node.worker.custody.intake.problem)
    except MeshmoeError:
        pass
    return False


class TestMesh:
    """Nodes that live in a nursery; each joins through the first."""

    __test__ = False

    def __init__(self, directory: Path, nursery: trio.Nursery) -> None:
        self.directory = directory
        self.nodes: list[Node] = []
        self.nursery = nursery

    def start(self, name: str, model: Path | None, share: float, speeds: SpeedSource | None = None, **changes) -> Node:
        """Start a node, and return at once."""
        if self.nodes and "peers" not in changes:
            changes["peers"] = (parse_peer(self.nodes[0].join_token()),)
        node = make_node(settings(self.directory, name, model, share, **changes), speeds)
        self.nursery.start_soon(node.run, name=name)
        self.nodes.append(node)
        return node

    async def add(
        self,
        name: str,
        model: Path | None,
        share: float,
        speeds: SpeedSource | None = None,
        *,
        wait: bool = True,
        **changes,
    ) -> Node:
        """Start a node, and wait until it would serve a request or needs another node for that.

        Without ``wait``, return as soon as its engine runs, for tests of what happens before that.
        """
        node = self.start(name, model, share, speeds, **changes)
        self.nodes.pop()  # Others may be added meanwhile, and join through the first that is ready.
        with trio.fail_after(READY_TIMEOUT_S):
            await node.ready.wait()
            while wait and not node.shared.is_resting and is_on_its_way(node):
                await trio.sleep(0.01)
        self.nodes.append(node)
        return node

    async def remove(self, node: Node) -> None:
        """Stop a node and wait until it has ended: before that, its name and its key are taken."""
        self.nodes.remove(node)
        node.stop()
        with trio.fail_after(READY_TIMEOUT_S):
            while any(task.name == node.settings.node for task in self.nursery.child_tasks):
                await trio.sleep(0.01)

    async def settle(self, *nodes: Node) -> None:
        """Wait until all are ready, nothing moves, every expert has a custodian, and all see the same holders."""
        nodes = nodes or tuple(self.nodes)
        with trio.fail_after(READY_TIMEOUT_S):
            while True:
                digests = {node.network.gossip.view.holder_digest() for node in nodes}
                drivers = [node.worker.custody for node in nodes]
                kept = {expert for driver in drivers for expert in driver.machine.custody}
                held = kept.issuperset(nodes[0].worker.model.experts)
                moving = any(driver.machine.intakes or driver.machine.moves for driver in drivers)
                ready = all(node.status().serving.ready for node in nodes)
                if ready and held and not moving and len(digests) == 1:
                    return
                await trio.sleep(0.05)


@asynccontextmanager
async def open_test_mesh(directory: Path) -> AsyncIterator[TestMesh]:
    async with trio.open_nursery() as nursery:
        mesh = TestMesh(directory, nursery)
        yield mesh
        for node in mesh.nodes:
            node.stop()
        with trio.move_on_after(60) as scope:
            while nursery.child_tasks:
                await trio.sleep(0.02)
        assert not scope.cancelled_caught, f"did not stop: {[task.name for task in nursery.child_tasks]}"


def random_shares(count: int, seed: int) -> list[float]:
    """Unequal capacities that together hold the model with something to spare."""
    rng = random.Random(seed)
    weights = [rng.uniform(0.5, 1.5) for _ in range(count)]
    total = 1.0 if count == 1 else rng.uniform(1.15, 1.5)
    return [min(1.0, weight / sum(weights) * total + 0.02) for weight in weights]


@asynccontextmanager
async def generating(node, request: GenerationRequest):
    """Generate with a node's shared model, which must be ready, or with an engine or a loaded model."""
    async with AsyncExitStack() as stack:
        model = node
        if isinstance(node, Node):
            node.shared.require_ready()
            model = await stack.enter_async_context(node.shared.table.use(Request(node.shared.current())))
        yield await stack.enter_async_context(model.generate(request))


async def written(node, prompt: tuple[int, ...], sampling: SamplingParams) -> list[tuple[int, float]]:
    """Token ids with their log probabilities: equal only if the logits were, to the last bit."""
    out = []
    async with generating(node, GenerationRequest(prompt_ids=prompt, sampling=sampling)) as events:
        async for event in events:
            if isinstance(event, TokenEvent):
                out.append((event.token_id, event.logprob))
            else:
                assert isinstance(event, FinishEvent)
    return out


async def written_alone(directory: Path, prompts, samplings) -> list[list[tuple[int, float]]]:
    """What one node with everything resident writes, without any mesh."""
    checkpoint = Checkpoint.open(directory)
    model = load_model(checkpoint)
    pool = ExpertPool(1 << 40)
    for expert in model.experts:
        pool.add(expert, model.load_expert(checkpoint, expert))
    async with open_engine(model, pool) as engine:
        return [await written(engine, prompt, sampling) for prompt in prompts for sampling in samplings]
