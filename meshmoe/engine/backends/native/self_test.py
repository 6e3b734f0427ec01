"""Before GPUs serve, compare their bits with the CPU's on the real model. An unknown GPU may be slow, but never wrong.

The model is divided among the GPUs as it will be for serving, and each GPU runs one of its layers of each kind
(`typical_layers`), like a stage of a pipeline. A node may hold no experts yet, so one expert of each shape and
quantization stands in for all others like it.

Before it, a probe (``meshmoe.native.gpu_probe``) checks fused multiply-add, separate multiply and add, division, square
root, denormal numbers, and the 8-bit and float16 sums of tensor cores. A few short passes then cover prefill, decode,
batches, draft verification and sampling. If they differ on several GPUs together, none of those is used.

The last passes cross the edge of a sliding window, or the length from which sparse attention selects keys. They end at
about 300 tokens if that edge lies beyond 4,096 tokens, or if its KV cache would take over a twentieth of a GPU.

Before a GPU serves a model for the first time, the node compares its results with the CPU's. If they are equal only
without a feature such as tensor cores, the node works without it, which is slower. If they still differ, it uses its
other GPUs or its CPU, or exits with ``--device cuda`` or ``vulkan``.

The log, ``meshmoe status`` (``gpu_warning`` in its JSON) and ``meshmoe doctor`` report these cases. A passed test is
cached. ``MESHMOE_GPU_SELF_TEST=off`` skips the test, with a warning.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from itertools import batched
from typing import NamedTuple, NoReturn, cast

import numpy as np
import torch
from torch import Tensor

from meshmoe.core.process.start_phases import start_phase
from meshmoe.engine.backends.batch import Wanted
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.gpu_blocks import blame
from meshmoe.engine.backends.native.gpu_division import GpuShare, names_of
from meshmoe.engine.backends.native.layer_kinds import typical_layers
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, KvSequence, Row
from meshmoe.engine.kvcache.layout import layer_mask
from meshmoe.engine.runtime.job import Job
from meshmoe.native.gpu import EVENT_FUNCTIONS, MORE_FUNCTIONS, PINNING_FUNCTIONS, Device, GpuError
from meshmoe.native.gpu_probe import (
    SELF_TEST_VARIABLE,
    SelfTestResult,
    has_exact_half_sums,
    identity_of,
    inexact_operations,
    is_self_test_off,
    recall_result,
    remember_result,
)
from meshmoe.native.library import TAKEN_BACK, SamplingTable, ThreadPool, WorkspaceTable
from meshmoe.native.matrix import FLOATS, ExpertMatrices, StoredMatrix, dequantize

_log = logging.getLogger(__name__)

_SEQUENCES = 3
_LONGEST_TOKENS = 320
"""The length of the first sequence after all passes, unless it is made longer to cross a window."""

_CROSSED_TOKENS = 270
"""The position in the middle of the prefill behind a long context, likewise."""

_WINDOW_TOKENS_MAX = 4096
_KV_SHARE_MAX = 0.05

_FILLING_ROWS = 70

_EXPERT_SHARE = 0.25
"""The share of VRAM that experts get in the test if the whole trunk would leave them none."""

_LARGE_TILES_ROWS = 40
"""From this size on, the test's passes take the matrix kernels of long prompts, which would take minutes on the CPU."""


class _Pass(NamedTuple):
    """A forward pass of the test: its name, and how many tokens each sequence gets."""

    name: str
    tokens: tuple[int, ...]
    compared: bool = True


_PASSES = (
    _Pass("prefill", (36,)),
    # A CUDA graph is recorded the second time that a shape is seen, and replayed the third time.
    *[_Pass("decode", (1,))] * 3,
    _Pass("batched decode", (1, 1, 1)),
    # Long contexts have kernels of their own. The CPU copies the GPUs' KV cache instead of prefilling that far.
    _Pass("filling the context", (210,), compared=False),
    _Pass("prefill behind a long context", (_LARGE_TILES_ROWS,)),
    # Drafts and short prompts run the decode kernels in another mode. This many rows also fill a large GPU, which
    # selects the thread block sizes of long contexts. Recurrent layers log them, and the next pass replays the log.
    _Pass("draft verification", (17,)),
    _Pass("decode behind a long context", (1,)),
)


class Subject(NamedTuple):
    """The model that a self-test runs.

    Attributes:
        model: Its trunk.
        description: Differs for models that need other kernels; stored results are found by it.
        make_pool: Makes a pool with a stand-in for every expert.
        threads: How many compute on the CPU.
    """

    model: NativeModel
    description: str
    make_pool: Callable[[], ExpertPool]
    threads: int


def verify(subject: Subject, shares: Sequence[GpuShare]) -> str:
    """Test GPUs unless they have passed before, and switch them to slower kernels if only those are exact.

    Returns:
        A warning for the user; empty if the GPUs are exact as they are.

    Raises:
        GpuError: They are not exact, or failed. ``device`` names the one at fault where that is known.
    """
    devices = [share.device for share in shares]
    if is_self_test_off():
        result = SelfTestResult("exact", f"{SELF_TEST_VARIABLE}=off: {names_of(devices)} may compute wrong tokens", ())
    else:
        recalled = recall_result(devices, subject.description)
        # A failure is tested again, because its cause may have been overclocking or heat.
        result = _test(subject, shares) if recalled is None or recalled.outcome == "inexact" else recalled
    if result.outcome == "slower":
        _use_plain_launches(devices)
    for device in devices:
        device.driver.plain_sums = identity_of(device) in result.plain_sums
        device.driver.cooperative_matrices &= identity_of(device) not in result.without_matrices
    if result.message:
        _log.warning("%s", result.message)
    return result.message


@start_phase("self-test")
def _test(subject: Subject, shares: Sequence[GpuShare]) -> SelfTestResult:
    """Run the test and store its result. Raises `GpuError` unless the GPUs can be used."""
    devices = [share.device for share in shares]
    _log.info("comparing %s with the CPU on this model; the result is cached", names_of(devices))

    def reject(guilty: Sequence[Device], what: str) -> GpuError:
        message = f"{names_of(guilty)} failed the self-test: its bits differ from the CPU's in {what}"
        result = SelfTestResult("inexact", message, tuple(map(identity_of, guilty)))
        remember_result(devices, subject.description, result)
        error = GpuError(message)
        error.device = guilty[0] if len(guilty) == 1 else None
        return error

    for device in devices:
        with blame(device):
            wrong = inexact_operations(device)
        if wrong:
            raise reject([device], ", ".join(wrong))
    pool = subject.make_pool()
    warnings = list[str]()

    def compare() -> str:
        for device in devices:
            with blame(device):
                device.driver.plain_sums = not has_exact_half_sums(device)
        return _first_difference(subject, pool, shares)

    with_matrices = [device for device in devices if device.driver.cooperative_matrices]
    fault = _fault_of(compare) if with_matrices else ""
    if fault:
        warnings += [f"{names_of(with_matrices)} uses slower prefill: with cooperative matrices, the self-test {fault}"]
        for device in with_matrices:
            device.driver.cooperative_matrices = False
    differing = compare() if fault or not with_matrices else ""
    if plain := [device for device in devices if device.driver.plain_sums]:
        warnings += [f"{names_of(plain)} uses slower attention: its float16 tensor cores are not exact"]
    if differing:
        if not _use_plain_launches(devices) or compare():
            raise reject(devices, differing)
        warnings += [
            f"{names_of(devices)} uses slower kernels: with the fastest, the self-test differed in {differing}"
        ]
    result = SelfTestResult(
        "slower" if differing else "exact",
        "; ".join(warnings),
        tuple(map(identity_of, devices)),
        tuple(map(identity_of, plain)),
        tuple(map(identity_of, with_matrices if fault else ())),
    )
    remember_result(devices, subject.description, result)
    return result


def _fault_of(compare: Callable[[], str]) -> str:
    """Describe how a comparison has differed or failed; empty if it has passed. A driver may reject a kernel."""
    try:
        differing = compare()
    except GpuError as error:
        if error.out_of_memory:
            raise
        return f"failed ({error})"
    return differing and f"differed in {differing}"


def _use_plain_launches(devices: Sequence[Device]) -> bool:
    """Turn off CUDA graphs, and launches and uploads that overlap. Returns whether any was on."""
    names = "launch_early", *MORE_FUNCTIONS, *EVENT_FUNCTIONS, *PINNING_FUNCTIONS
    fields = [(device.driver, name) for device in devices for name in names]
    was_on = any(getattr(driver, name) for driver, name in fields)
    for driver, name in fields:
        setattr(driver, name, None)
    return was_on


def _first_difference(subject: Subject, pool: ExpertPool, shares: Sequence[GpuShare]) -> str:
    """Return the name of the first pass whose output differs between the GPUs and the CPU; empty if none does."""
    model = subject.model
    stand_ins = pool.weights()
    by_layer = {expert.layer: weights for expert, weights in stand_ins.items()}
    stages = typical_layers(model, by_layer, [share.layers for share in shares])
    tested = {model.moe[at] for layers in stages for at in layers}
    pool = ExpertPool(pool.capacity_bytes)
    pool.add_all({expert: weights for expert, weights in stand_ins.items() if expert.layer in tested})
    added_tokens = {layers: _tokens_to_window(model, layers, shares) for layers in stages}
    tokens_max = _LONGEST_TOKENS + max(added_tokens.values())
    with ExitStack() as stack:
        stack.callback(model.release_all_pages)
        threads = stack.enter_context(ThreadPool(subject.threads))
        for share in shares:
            share.device.driver.large_tiles_rows = _LARGE_TILES_ROWS
            stack.callback(setattr, share.device.driver, "large_tiles_rows", 0)
        residents = stack.enter_context(closing(GpuResidentExperts(model, pool, shares)))
        for one in residents.gpus:
            if not one.most_bytes:  # a node that computes fewer layers does have experts there
                one.most_bytes = int(_EXPERT_SHARE * one.weights_bytes)
                one.trunk.give_up(one.most_bytes)
        # Recurrent states can make the test's KV cache larger than the one for serving, so experts get only the rest.
        gpu = stack.enter_context(closing(_Runner(residents, threads, tokens_max)))
        residents.refresh()
        while any(one.filling for one in residents.gpus):
            residents.refresh()
        reference = _ReleasingExperts if any(share.device.integrated for share in shares) else ResidentExperts
        cpu = stack.enter_context(closing(_Runner(reference(model, pool), threads, tokens_max)))
        for layers in stages:
            with gpu.stage(layers), cpu.stage(layers):
                if differing := _compare_passes(model, gpu, cpu, added_tokens[layers]):
                    return differing
    return ""


def _tokens_to_window(model: NativeModel, layers: range, shares: Sequence[GpuShare]) -> int:
    """Return how many tokens to add to the context, so that the passes behind it cross the layers' longest window."""
    memory_bytes = _KV_SHARE_MAX * min(share.device.memory_bytes for share in shares)
    most_tokens = min(_WINDOW_TOKENS_MAX, memory_bytes / model.token_bytes)
    windows = (abs(int(model.layers[at].window)) for at in layers)  # That of chunked attention is negative.
    return max((tokens - _CROSSED_TOKENS for tokens in windows if _CROSSED_TOKENS < tokens <= most_tokens), default=0)


def _compare_passes(model: NativeModel, gpu: _Runner, cpu: _Runner, added_tokens: int) -> str:
    """Run all passes on two runners, and return the name of the first that differs; empty if none does."""
    rng = random.Random(0)
    generator = torch.Generator().manual_seed(0)

    def random_input(counts: Sequence[int]) -> _Input:
        tokens = [[rng.randrange(model.vocabulary) for _ in range(count)] for count in counts]
        return _Input(tokens, torch.randn(sum(counts), model.hidden, generator=generator).to(model.dtype))

    for name, counts, compared in _PASSES:
        if compared:
            given = random_input(counts)
            if not all(map(_have_equal_bits, gpu.forward(given), cpu.forward(given))):
                return name
            continue
        for rows in batched(range(counts[0] + added_tokens), _FILLING_ROWS):
            given = random_input([len(rows)])
            gpu.forward(given)
            cpu.skip(given)
        cpu.copy_from(gpu)
    return ""


def _have_equal_bits(ours: Tensor, theirs: Tensor) -> bool:
    # GPUs and CPUs encode NaN differently.
    return torch.equal(*(one.float().nan_to_num().view(torch.int32) for one in (ours, theirs)))


class _ReleasingExperts(ResidentExperts):
    """Computes on the CPU with one layer's trunk in RAM at a time, because the GPU's copy is in RAM too."""

    def run(self, workspace: WorkspaceTable, begin: int, end: int) -> int:
        for layer in range(begin, end):
            found = super().run(workspace, layer, layer + 1)
            self.native.release_pages(layer)
            if found != layer + 1:
                return found
        self.native.release_pages(len(self.native.layers))
        return end


class _SoleJob:
    """The job of a batch that has a thread to itself."""

    stop = None

    def checkpoint(self) -> None:
        pass


class _StrictBackend(NativeBackend):
    """Raises a GPU's errors, where a node would continue without that GPU."""

    def recover(self, error: GpuError) -> NoReturn:
        raise error


class _Input(NamedTuple):
    """A pass's tokens by sequence, and its ``[rows, hidden]`` states for a stage that does not begin the model."""

    tokens: Sequence[Sequence[int]]
    hidden: Tensor


class _Runner:
    """Runs some layers on a backend with a small KV cache of its own."""

    def __init__(self, residents: ResidentExperts, threads: ThreadPool, tokens_max: int) -> None:
        model = residents.native
        blocks = tokens_max // BLOCK_TOKENS + 2 * _SEQUENCES
        # Recurrent states get half of the budget, and each sequence has one state and one snapshot.
        budget = blocks * model.block_bytes
        kv_bytes = 2 * max(budget, 2 * _SEQUENCES * model.state_bytes) if model.state_bytes else budget
        self._backend = _StrictBackend(residents, None, kv_bytes, threads)
        self._batch = self._backend.batch(cast(Job, _SoleJob()))
        self._layers = range(0)
        self._sequences = list[KvSequence]()

    def close(self) -> None:
        self._batch.close()

    @contextmanager
    def stage(self, layers: range) -> Iterator[None]:
        """Compute these layers, for new sequences, during the block."""
        self._layers = layers
        mask = layer_mask(layers.start, layers.stop)
        self._sequences = [self._backend.sequence(layers=mask) for _ in range(_SEQUENCES)]
        yield
        for sequence in self._sequences:
            sequence.close()

    def forward(self, given: _Input) -> list[Tensor]:
        """Return all hidden states, and after the model's last layer what each sequence's last token predicts.

        That is the logits of a single sequence, and the sampled tokens of several.
        """
        layers = self._layers
        hidden = [given.hidden] if layers.start else []
        rows = list(self._rows(given.tokens))
        count = sum(row.logits for row in rows)
        settings = (SamplingTable(at, 0, 0.9, 0.0, 1.0, 40 * (at % 2)) for at in range(count))
        wanted = Wanted(b"".join(map(bytes, settings))) if count > 1 else Wanted()
        found = self._batch.compute_layers(rows, layers.start, layers.stop, hidden, wanted)
        predicted = [torch.tensor(found.tokens, dtype=torch.float32)] if found.tokens else self._batch.logits()
        return [found.hidden, *predicted]

    def skip(self, given: _Input) -> None:
        """Advance the sequences without computing."""
        self._batch.compute_layers(list(self._rows(given.tokens)), 0, 0, [])

    def copy_from(self, other: _Runner) -> None:
        """Copy the KV cache of a runner that has computed what this one has skipped."""
        for ours, theirs in zip(self._sequences, other._sequences, strict=True):
            ours.copy_from(theirs)

    def _rows(self, tokens: Sequence[Sequence[int]]) -> Iterator[Row]:
        has_head = self._layers.stop == len(self._backend.model.layers)
        # Only a prefill converts hidden states on the GPU. It would take further snapshots of a recurrent state.
        is_decode = len(tokens[0]) <= TAKEN_BACK or bool(self._backend.model.state_bytes)
        for sequence, own in zip(self._sequences, tokens, strict=False):
            for at, token in enumerate(own, 1):
                yield Row(sequence, token, GenerationStats(), is_decode, logits=has_head and at == len(own))


def random_expert(blank: ExpertMatrices) -> ExpertMatrices:
    """Fill matrices that have only the shapes and formats of an expert with random weights of a usual size."""
    generator = torch.Generator().manual_seed(0)

    def numbers(like: Tensor) -> Tensor:
        if like.is_floating_point():
            return (torch.rand(like.shape, generator=generator) + 0.5).to(like.dtype)
        # Quantized formats keep scales among their codes. These bytes are finite in every format of scale.
        found = torch.randint(0x60, 0x7C, (like.numel() * like.itemsize,), dtype=torch.uint8, generator=generator)
        return found.view(like.dtype).view(like.shape)

    def matrix(like: StoredMatrix) -> StoredMatrix:
        if like.scheme in FLOATS:
            weights = torch.randn(like.codes.shape, generator=generator) * like.inputs**-0.5
            return replace(like, codes=weights.to(like.codes.dtype))
        scales, zeros = (None if part is None else numbers(part) for part in (like.scales, like.zeros))
        filled = replace(like, codes=numbers(like.codes), scales=scales, zeros=zeros, factor=1.0)
        # Weights may all have one sign, so their sum and not their norm must stay small.
        largest_sum = float(np.abs(dequantize(filled.rows(slice(0, 16)))).sum(axis=1, dtype=np.float64).max())
        return replace(filled, factor=1 / (largest_sum or 1.0))

    gate, up, down, *biases = blank
    biases = [None if bias is None else numbers(bias) / 16 for bias in biases]
    return ExpertMatrices(None if gate is None else matrix(gate), matrix(up), matrix(down), *biases)
