"""What meshmoe reaches on a GPU of which only the peak memory bandwidth is known. A running node measures instead.

A decode step has two parts. Reading the weights scales with the bandwidth, while launching a layer's kernels takes the
same time on every GPU. The launches are three quarters of a step on an H200, and little on a GPU with slow memory.

meshmoe has only been measured on an H200 (docs/benchmarks.md). How its times scale to other GPUs is taken from speeds
that others have published for llama.cpp, which that page lists too.
"""

from __future__ import annotations

from dataclasses import replace

from meshmoe.mesh.placement.cost.inputs import Machine

_BANDWIDTH_SHARE = 0.8
"""The share of the peak bandwidth at which a running kernel reads weights."""

_LAYER_S = 23e-6
_LAUNCH_BYTE_S = 0.2e-12
"""The time in which kernels are launched, start up and drain: for a layer, and for each byte, since larger steps have
more kernels. They are fitted to Qwen3-30B-A3B's decode speeds on the H200, for one request and for 16."""

_H200_BYTES_PER_S = 4800e9
_H200_ROW_BYTE_S = 22.7e-15
"""The time of a prefill row for each byte of its weights, fitted to that model's prefill of 4,096 tokens."""

_ARITHMETIC_EXPONENT = 0.7
"""A GPU's arithmetic is taken to grow with this power of its bandwidth. Small GPUs have more of it per byte."""

_BUS_BYTES_PER_S = 25e9
"""The rate at which experts are copied from RAM, fitted to the prefill with offloaded experts. It is also about what
PCIe 4.0 x16 carries."""


def with_gpu(machine: Machine, gpu_bytes: int, peak_bytes_per_s: float) -> Machine:
    """Add a GPU to a machine, given its memory for experts and the bandwidth of its data sheet."""
    byte_s = 1 / (_BANDWIDTH_SHARE * peak_bytes_per_s) + _LAUNCH_BYTE_S
    row_byte_s = _H200_ROW_BYTE_S * (_H200_BYTES_PER_S / peak_bytes_per_s) ** _ARITHMETIC_EXPONENT
    return replace(
        machine,
        gpu_bytes=gpu_bytes,
        gpu_s=byte_s,
        gpu_layer_s=_LAYER_S,
        row_share=row_byte_s / byte_s,
        cpu_row_share=machine.row_share,
        bus_s=max(1 / _BUS_BYTES_PER_S, machine.read_s),
        compact_share=1.0,
    )
