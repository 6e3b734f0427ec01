"""Check the operations of a GPU on which equal bits with the CPU rest, and remember the results of self-tests.

A GPU that flushes denormals can pass every test with a model and still differ now and then, so these operations are
probed by themselves. `meshmoe.engine.backends.native.self_test` runs the model afterwards.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from ctypes import CFUNCTYPE, Structure, addressof, c_int, c_int32, c_uint, c_uint64, c_void_p
from pathlib import Path
from typing import Any, Literal

import msgspec
import numpy as np
from numpy.typing import NDArray

from meshmoe.core.files import cache_dir, write_whole
from meshmoe.native.build import source_files
from meshmoe.native.gpu import Device, GpuError, GpuMemory
from meshmoe.native.gpu_sources import KERNELS, PROBE_SOURCE
from meshmoe.native.reference import fma

SELF_TEST_VARIABLE = "MESHMOE_GPU_SELF_TEST"

_WARP = 32
_NORMAL = 192
_DENORMAL = 64
"""Operands of each float operation: ordinary ones first, then those with denormal inputs or results."""

_OPERATIONS = ("fused multiply-add", "separate multiply and add", "division", "square root")
_LAUNCH = CFUNCTYPE(c_int, c_void_p, *[c_uint] * 7, c_void_p, c_void_p, c_void_p)


class _ProbeTable(Structure):
    """See ``GpuProbe``."""

    _fields_ = (
        *((name, c_uint64) for name in ("floats", "bytes", "float_results", "whole_results")),
        ("count", c_int32),
    )


class _HalfProbeTable(Structure):
    """See ``GpuHalfProbe``."""

    _fields_ = (*((name, c_uint64) for name in ("left", "right", "sums")), ("cases", c_int32))


def is_self_test_off() -> bool:
    """Return whether the user has turned the self-test off."""
    return os.environ.get(SELF_TEST_VARIABLE, "").strip().lower() == "off"


def load_probe(device: Device) -> int:
    """Compile and load the probe's kernel. Raises `GpuError` if the compiler or the driver cannot serve this GPU."""
    return device.kernels(["probe_"], PROBE_SOURCE)[0]


def inexact_operations(device: Device) -> list[str]:
    """Return the names of the operations whose results differ from the CPU's. Raises `GpuError`."""
    rng = np.random.default_rng(0)
    a, b, c = floats = _operands(rng)
    weights = rng.integers(-128, 128, (16, 32)).astype(np.int8)
    inputs = rng.integers(-128, 128, (8, 32)).astype(np.int8)
    weights[0] = inputs[0] = -128  # the largest sum
    found_floats, found_sums = _run_probe(device, floats, _fragments(weights, inputs))
    with np.errstate(under="ignore"):
        expected = np.stack([fma(a, b, c), a * b + c, a / b, np.sqrt(a)])
    differs = found_floats.view(np.uint32) != expected.view(np.uint32)
    wrong = [name for name, row in zip(_OPERATIONS, differs, strict=True) if row[:_NORMAL].any()]
    if not wrong and differs.any():
        wrong.append("denormal numbers")
    sums = [one.astype(np.int32) @ inputs.astype(np.int32).T for one in (weights, weights.view(np.uint8))]
    # Thread 4 g + t has rows g and g + 8 of columns 2 t and 2 t + 1.
    by_thread = [one.reshape(2, 8, 4, 2).transpose(1, 2, 0, 3).reshape(_WARP, 4) for one in sums]
    if not np.array_equal(found_sums, np.concatenate(by_thread, axis=1)):
        wrong.append("tensor-core sums")
    return wrong


def has_exact_half_sums(device: Device) -> bool:
    """Return whether float16 tensor cores add attention's codes exactly, at their bounds. Raises `GpuError`."""
    left, right = _codes_at_their_bounds(np.random.default_rng(0))
    halves = [np.ldexp(codes, -24).astype(np.float16) for codes in (left, right)]
    found = np.zeros((len(left), 16, 16), np.float32)
    kernel = device.kernels(["probe_halves_"], PROBE_SOURCE)[0]
    _launch(device, kernel, halves, [found], lambda *addresses: _HalfProbeTable(*addresses, len(left)))
    return np.array_equal(found, np.ldexp(left @ right.transpose(0, 2, 1), -48))


def _codes_at_their_bounds(rng: np.random.Generator) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Make two arrays of ``[cases, 16, 128]`` codes, most of whose sums of products need all 24 bits."""
    shape = 16, 128
    peaked = rng.integers(0, 2, shape)
    peaked[range(16), rng.integers(0, 128, 16)] = 16368
    values = rng.integers(1000, 1017, shape)
    keys = rng.integers(350, 362, shape)
    cases = (
        (peaked, values),
        (rng.integers(120, 129, shape), values),
        (rng.integers(350, 362, shape), keys),
        (rng.integers(-361, 362, shape), keys * rng.choice([-1, 1], shape)),
        (peaked, values * rng.choice([-1, 1], shape)),
        # RDNA 3 is off by less than a unit for negative terms, which only small sums show.
        (rng.integers(-3, 4, shape), rng.integers(-3, 4, shape)),
    )
    return np.stack([left for left, _ in cases]), np.stack([right for _, right in cases])


def _operands(rng: np.random.Generator) -> NDArray[np.float32]:
    """Make ``[3, count]`` operands for which fusing, approximating or flushing changes the result."""
    a, b = rng.uniform(1, 2, (2, _NORMAL + _DENORMAL)).astype(np.float32)
    with np.errstate(under="ignore"):
        a[_NORMAL:] *= np.float32(2.0**-130)
        c = -(a * b)  # a fused operation leaves the product's rounding error, a separate one zero
        c[1::2] *= rng.uniform(0.1, 0.9, len(c) // 2).astype(np.float32)
    return np.stack([a, b, c])


def _fragments(weights: NDArray[np.int8], inputs: NDArray[np.int8]) -> NDArray[np.int8]:
    """Distribute two matrices over a warp as ``mma_s8`` takes them: ``[32, 24]`` bytes."""
    of_weights = weights.reshape(2, 8, 2, 4, 4).transpose(1, 3, 2, 0, 4).reshape(_WARP, 16)
    of_inputs = inputs.reshape(8, 2, 4, 4).transpose(0, 2, 1, 3).reshape(_WARP, 8)
    return np.concatenate([of_weights, of_inputs], axis=1)


def _run_probe(
    device: Device, floats: NDArray[np.float32], fragments: NDArray[np.int8]
) -> tuple[NDArray[np.float32], NDArray[np.int32]]:
    float_results = np.zeros((len(_OPERATIONS), floats.shape[1]), np.float32)
    whole_results = np.zeros((_WARP, 8), np.int32)
    _launch(
        device,
        load_probe(device),
        [floats, fragments],
        [float_results, whole_results],
        lambda *addresses: _ProbeTable(*addresses, floats.shape[1]),
    )
    return float_results, whole_results


def _launch(
    device: Device,
    kernel: int,
    inputs: Sequence[NDArray[Any]],
    outputs: Sequence[NDArray[Any]],
    make_table: Callable[..., Structure],
) -> None:
    """Run one warp and fill ``outputs``. ``make_table`` makes the kernel's argument from the arrays' GPU addresses."""
    driver = device.driver
    arrays = [*map(np.ascontiguousarray, inputs), *outputs]
    memories = [GpuMemory(device, array.nbytes) for array in arrays]
    try:
        for memory, array in zip(memories, arrays, strict=True):
            memory.upload(0, array.ctypes.data, array.nbytes)
        table = make_table(*(memory.address for memory in memories))
        arguments = (c_void_p * 1)(addressof(table))
        if error := _LAUNCH(driver.launch)(kernel, 1, 1, 1, _WARP, 1, 1, 0, driver.stream, arguments, None):
            raise GpuError(f"{device.name} cannot launch a kernel (error {error})", error)
        for memory, array in zip(memories[len(inputs) :], outputs, strict=True):
            memory.download(0, array.ctypes.data, array.nbytes)
    finally:
        for memory in memories:
            memory.close()


class SelfTestResult(msgspec.Struct, frozen=True):
    """The outcome of a self-test with one model.

    Attributes:
        outcome: ``exact`` if the GPUs computed the CPU's bits, ``slower`` if they did so only without overlapped
            launches and CUDA graphs, ``inexact`` if they must not be used.
        message: For users; empty if the GPUs are exact with their fastest kernels.
        gpus: The `identity_of` each tested GPU.
        plain_sums: Those of them whose attention must avoid tensor cores; see `has_exact_half_sums`.
        without_matrices: Those that must not use Vulkan's cooperative matrices.
    """

    outcome: Literal["exact", "slower", "inexact"]
    message: str
    gpus: tuple[str, ...]
    plain_sums: tuple[str, ...] = ()
    without_matrices: tuple[str, ...] = ()


_RESULT = msgspec.json.Decoder(SelfTestResult)


def identity_of(device: Device) -> str:
    """Name a GPU together with its driver and compiler, as far as the device reports them."""
    return str(getattr(device, "identity", device.name))


def recall_result(devices: Sequence[Device], model: str) -> SelfTestResult | None:
    """Return the stored result for these GPUs and a model's description, if it is of the present kernels."""
    return _read(_path_of(devices, model))


def remember_result(devices: Sequence[Device], model: str, result: SelfTestResult) -> None:
    """Store a result in the user's cache. Where that fails, the next start tests again."""
    path = _path_of(devices, model)
    with suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        write_whole(path, msgspec.json.encode(result))


def known_problems(device: Device) -> list[str]:
    """Return the messages of stored self-tests in which this GPU was not exact with the present kernels."""
    results = map(_read, sorted(_directory().glob(f"{_kernels_digest()}-*.json")))
    return [one.message for one in results if one is not None and one.message and identity_of(device) in one.gpus]


def _read(path: Path) -> SelfTestResult | None:
    try:
        return _RESULT.decode(path.read_bytes())
    except (OSError, ValueError):
        return None


def _directory() -> Path:
    return cache_dir() / "gpu-self-test"


def _path_of(devices: Sequence[Device], model: str) -> Path:
    subject = _digest(text.encode() for text in (*map(identity_of, devices), model))
    return _directory() / f"{_kernels_digest()}-{subject}.json"


def _kernels_digest() -> str:
    return _digest(path.read_bytes() for path in (*source_files(), *sorted(KERNELS.rglob("*.h"))))


def _digest(parts: Iterable[bytes]) -> str:
    return hashlib.blake2b(b"\0".join(parts), digest_size=10).hexdigest()
