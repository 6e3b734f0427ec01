"""``meshmoe doctor --self-test``: checks that an unknown machine computes the recorded bits and can run a mesh.

The recorded digests hold for every CPU, GPU and operating system, and change only together with the arithmetic id.
A failed check prints the digest that this machine got.
"""

from __future__ import annotations

import hashlib
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
import trio
from safetensors.torch import load, save

from meshmoe.core.errors import MeshmoeError, cause
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.loaded_model import Rounding, load_model
from meshmoe.lab.bench.cpu.decode import resident_pool
from meshmoe.lab.bench.gpu.measure import outputs
from meshmoe.lab.local_mesh import LocalMesh, LocalNode, NodeFailedError, open_local_mesh
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint

STEP_S_MAX = 100.0
"""How long nodes may take to start, or to notice that one has died."""

type Report = Callable[[str, bool, str], None]
"""Receives the subject of a check, whether it passed, and what was observed."""


class Case(NamedTuple):
    """A tiny model, the options that it is loaded with, and the recorded result of `_bits_of`."""

    digest: str
    family: str
    dtype: torch.dtype
    weights: Rounding = "published"


CASES = {
    "float32": Case("b92bb01de208d6cd", "qwen3_moe", torch.float32),
    "4-bit weights": Case("9ce6281f447017cd", "qwen3_moe", torch.bfloat16, "4bit"),
    "windows and sinks": Case("c2a65b8c8985c871", "gpt_oss", torch.float16, "8bit"),
    "latent attention": Case("16936a790977469c", "deepseek_v3", torch.bfloat16),
    "recurrent layers": Case("aefddc55d1e84d8d", "qwen3_5_moe_text", torch.bfloat16, "8bit"),
}

_REQUEST = {
    "prompt": "telescope: an",
    "max_tokens": 200,
    "ignore_eos": True,
    "temperature": 1,
    "seed": 1,
    "logprobs": 0,
}

_RECORDED_TOKENS = "9ee647ae25acf318"
"""The digest of the tokens and log-probabilities that the bundled model samples for `_REQUEST`."""


def _digest(parts: Iterable[bytes]) -> str:
    return hashlib.sha256(b"".join(parts)).hexdigest()[:16]


def _bits_of(case: Case, directory: Path) -> str:
    """Return a digest of the logits and hidden states that this machine's CPU computes in prefill and decode."""
    path = make_tiny_checkpoint(case.family, directory) / "model.safetensors"
    path.write_bytes(save({name: _weights(name, like) for name, like in load(path.read_bytes()).items()}))
    checkpoint = Checkpoint.open(directory)
    model = load_model(checkpoint, case.dtype, "lean", weights=case.weights)
    assert model.native is not None
    residents = ResidentExperts(model.native, resident_pool(model, checkpoint))
    return _digest(one.float().numpy().tobytes() for one in outputs(residents, range(3, 250, 5), chunks=1))


def _weights(name: str, like: torch.Tensor) -> torch.Tensor:
    """Derive a tensor from its name, because torch's random numbers differ between systems."""
    codes = np.frombuffer(hashlib.shake_128(name.encode()).digest(like.numel()), np.int8).reshape(like.shape)
    return torch.from_numpy(codes / np.float32(512) + np.float32(like.dim() == 1 and "norm" in name))


async def _generate(node: LocalNode) -> tuple[str, int]:
    """Return the digest of a node's answer to `_REQUEST`, and its round trips to the other node."""
    answer = await node.complete(_REQUEST)
    (choice,) = answer["choices"]
    numbers = (choice["meshmoe"]["token_ids"], choice["logprobs"]["token_logprobs"])
    return _digest(np.array(one, "<f4").tobytes() for one in numbers), answer["meshmoe"]["decode_rounds"]


def _compare(report: Report, what: str, found: str, recorded: str, words: str) -> None:
    report(what, found == recorded, words if found == recorded else f"got {found}, but {recorded} is recorded")


async def _check_bits(directory: Path, report: Report) -> None:
    for number, (name, case) in enumerate(CASES.items()):
        what = f"bits ({name})"
        try:
            found = await trio.to_thread.run_sync(_bits_of, case, directory / f"model-{number}", abandon_on_cancel=True)
        except MeshmoeError as error:
            report(what, False, str(error))
        else:
            _compare(report, what, found, case.digest, "equal to the recorded ones")


async def _start(mesh: LocalMesh) -> tuple[LocalNode, LocalNode]:
    """Start two nodes that need each other, because neither has the capacity for all experts."""
    flags = ("--capacity", "60%", "--threads", "1", "--kv-cache", "64MiB", "--local-memory", "0")
    first = mesh.add("first", *flags)
    second = mesh.add("second", *flags)
    first.start()
    second.start("--peer", await mesh.join_token("first"))
    await mesh.wait_serving()
    return first, second


async def _check_mesh(mesh: LocalMesh, report: Report) -> None:
    first, second = await _start(mesh)
    gpu = (await first.status())["gpu"]
    digest, rounds = await _generate(first)
    if not rounds:
        raise NodeFailedError("the first node did not use the second")
    where = f" on {gpu['name']}" if gpu else ""
    _compare(report, "mesh", digest, _RECORDED_TOKENS, f"two nodes{where} sample the recorded tokens")
    await second.stop()
    killed_s = trio.current_time()
    await first.wait_status(lambda status: not status["serving"]["ready"], "aware of the kill", STEP_S_MAX)
    report("kill", True, f"the other node noticed it after {trio.current_time() - killed_s:.1f} s")
    second.start("--peer", await mesh.join_token("first"))
    await mesh.wait_serving()
    digest, _ = await _generate(second)
    _compare(report, "restart", digest, _RECORDED_TOKENS, "the killed node rejoins and samples the recorded tokens")


async def self_test(report: Report) -> None:
    """Run all checks. A failure is reported, not raised."""
    with tempfile.TemporaryDirectory(prefix="meshmoe-", ignore_cleanup_errors=True) as directory:
        async with open_local_mesh(Path(directory), STEP_S_MAX) as mesh, trio.open_nursery() as nursery:
            nursery.start_soon(_check_bits, Path(directory), report)
            try:
                await _check_mesh(mesh, report)
            except Exception as error:  # whatever goes wrong on an unknown machine belongs in the report
                report("mesh", False, f"{type(cause(error)).__name__}: {cause(error)}")
