"""The part ``split`` of ``meshmoe bench gpu-report``: two nodes that share one GPU, against one node.

Each node gets GPU memory for a little over half of the experts, and half of the cores. The single node therefore
offloads experts to its CPU, and the pair does not have to. The pair plans by itself, and talks over loopback. Its nodes
take turns on the GPU, so separate machines would overlap their chunks better.
"""

from __future__ import annotations

import random
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import median

import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.resources import cores
from meshmoe.core.units import format_size
from meshmoe.lab.bench.openai_stream import ServerAddress, ServerError, StreamedAnswer, ask
from meshmoe.lab.bench.output import Progress
from meshmoe.lab.emulation.smaller_gpu import command_prefix
from meshmoe.lab.local_mesh import LocalMesh, LocalNode, is_calm, open_local_mesh
from meshmoe.lab.models.random_gguf import GGUF_SHAPES, make_random_gguf
from meshmoe.library.needs import needs_of
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.gpu import RESERVE_BYTES_MIN

_EXPERT_SHARE = 0.55
"""The share of the experts that fits on each node's part of the GPU."""

_KV_BYTES_MIN = 64 << 20
_GENERATED = 64
_TURNS = 3

_ADAPT_S_MAX = 90.0
"""How long the pair may take to adapt its plan to the requests."""


class _Prompts:
    """Makes random prompts of one length, none of which is in a prefix cache."""

    def __init__(self, checkpoint: Checkpoint, tokens: int) -> None:
        self.tokens = min(tokens, checkpoint.context_length - _GENERATED)
        self._ids = range(3, checkpoint.shape.vocabulary_size)
        self._rng = random.Random(1)

    def draw(self) -> list[int]:
        """Return a new prompt."""
        return self._rng.choices(self._ids, k=self.tokens)


async def compare_split(device: str, model: Path | None, tokens: int, tell: Progress) -> None:
    """Compare the tokens and speeds of two nodes with those of one, and then kill one of the two during a prefill.

    Args:
        device: The GPU API.
        model: The model to serve. None writes Qwen3-30B-A3B's architecture with random weights.
        tokens: The length of the prompts.
        tell: Receives each line of output.

    Raises:
        MeshmoeError: A node does not serve or does not use the GPU, a request fails, or the tokens differ.
    """
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        path = model or make_random_gguf(Path(directory) / "qwen3-30b.gguf", GGUF_SHAPES["qwen3-30b"], "Q4_K_M")
        checkpoint = Checkpoint.open(path)
        prompts = _Prompts(checkpoint, tokens)
        async with open_local_mesh(Path(directory)) as mesh:
            single, first, second = _add_nodes(mesh, device, path, checkpoint, tell)
            single.start()
            await mesh.wait_serving(single.name)
            tell("one node serves")
            first.start()
            second.start("--peer", await mesh.join_token(first.name))
            await mesh.wait_serving(first.name, second.name)
            tell("two nodes serve")
            await _adapt(first, second, prompts, tell)
            await _generate(single, prompts.draw())  # the first long prompt includes one-time setup
            first_token_s = await _measure(single, first, prompts, tell)
            for node in (single, first, second):
                tell(await _gpu_use(node))
            await _kill_during_prefill(single, first, second, prompts.draw(), first_token_s / 2)
            tell("the tokens are also the same if the second node is killed during the prefill")


def _add_nodes(mesh: LocalMesh, device: str, path: Path, checkpoint: Checkpoint, tell: Progress) -> list[LocalNode]:
    needs = needs_of(checkpoint)
    kv_bytes = max(_KV_BYTES_MIN, needs.expert_bytes // 8)
    used_bytes = needs.trunk_bytes + kv_bytes + int(_EXPERT_SHARE * needs.expert_bytes)
    limit_bytes = used_bytes + max(RESERVE_BYTES_MIN, used_bytes // 9)  # a node leaves up to a tenth free
    threads = max(1, cores() // 2 - 1)
    tell(f"{path.stem}: each node has {format_size(limit_bytes)} of the GPU, and --threads {threads}")
    flags = ["--no-discovery", "--model", str(path), "--device", device]
    flags += ["--kv-cache", str(kv_bytes), "--threads", str(threads)]
    nodes = [mesh.add(name, *flags) for name in ("single", "first", "second")]
    for node in nodes:
        node.prefix = command_prefix(limit_bytes)
    return nodes


async def _generate(node: LocalNode, prompt: list[int]) -> StreamedAnswer:
    # Random weights repeat themselves, so drafts would be right far more often than for a real model.
    server = ServerAddress(node.name, socket_path=str(node.socket_path), drafts="off")
    answer = await ask(server, prompt, _GENERATED)
    if answer.error:
        raise ServerError(f"node {node.name}: {answer.error}; log: {node.last_words()}")
    return answer


async def _adapt(first: LocalNode, second: LocalNode, prompts: _Prompts, tell: Progress) -> None:
    """Send requests to the pair until its plan has not changed during three of them."""
    began_s = trio.current_time()
    calm = 0
    while calm < 3 and trio.current_time() - began_s < _ADAPT_S_MAX:
        tell(f"warming up: {_speeds([await _generate(first, prompts.draw())])}")
        calm = calm + 1 if is_calm([await first.status(), await second.status()]) else 0
    if calm < 3:
        tell(f"the plan of the two nodes has not settled after {_ADAPT_S_MAX:.0f} s")


async def _measure(single: LocalNode, first: LocalNode, prompts: _Prompts, tell: Progress) -> float:
    """Send the same prompts to both meshes in turns. Returns the pair's shortest time to the first token."""
    alone = list[StreamedAnswer]()
    paired = list[StreamedAnswer]()
    for _ in range(_TURNS):
        prompt = prompts.draw()
        alone.append(await _generate(single, prompt))
        paired.append(await _generate(first, prompt))
        if alone[-1].ids != paired[-1].ids:
            raise MeshmoeError("two nodes generate other tokens than one")
    tell(f"one node: {_speeds(alone)}")
    tell(f"two nodes: {_speeds(paired)}; the same tokens")
    return min(answer.arrivals_s[0] - answer.asked_s for answer in paired)


def _speeds(answers: Sequence[StreamedAnswer]) -> str:
    """Describe the median speeds of some responses, and how often the last one waited for a peer."""
    prefill = median(one.prompt_tokens / (one.arrivals_s[0] - one.asked_s) for one in answers)
    decode_s = median(one.arrivals_s[-1] - one.arrivals_s[0] for one in answers)
    last = answers[-1]
    return (
        f"prefill of {last.prompt_tokens:,} tokens at {prefill:,.0f} tokens/s, "
        f"decode at {(_GENERATED - 1) / max(1e-6, decode_s):.1f} tokens/s, "
        f"{last.report['prefill_rounds']} and {last.report['decode_rounds']} network round trips"
    )


async def _gpu_use(node: LocalNode) -> str:
    status = await node.status()
    if status["gpu"] is None:
        raise MeshmoeError(f"node {node.name} computes on its CPU: {status['gpu_warning'] or node.last_words()}")
    share = status["gpu"]["experts"] / status["coverage"]["total"]
    return f"node {node.name} has {share:.0%} of the experts on the GPU"


async def _kill_during_prefill(
    single: LocalNode, first: LocalNode, second: LocalNode, prompt: list[int], after_s: float
) -> None:
    async def kill() -> None:
        await trio.sleep(after_s)
        await second.stop()

    expected = await _generate(single, prompt)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(kill)
        answer = await _generate(first, prompt)
    if answer.ids != expected.ids:
        raise MeshmoeError("after a node was killed, the other generates other tokens than a single node")
