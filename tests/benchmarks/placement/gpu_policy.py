"""Replay recorded routing through the policy that chooses a GPU's experts, and time the policy itself.

Run it with ``python -m tests.benchmarks.placement.gpu_policy``. The misses and uploads are simulated.
"""

from time import perf_counter

import numpy as np

from meshmoe.engine.backends.native.offload.policy import ExpertPolicy
from meshmoe.planning.responses import RECORDED_EXPERTS, load_exchanges
from tests.planning.simulated_gpu import NARROW_BUS, WIDE_BUS, SimulatedGpu

BUSES = {"PCIe 4.0 x16": WIDE_BUS, "the same, dear uploads": WIDE_BUS._replace(upload_cost=3.0), "3.0 x4": NARROW_BUS}


def cell(model, share, bus, concurrency):
    exchanges = list(load_exchanges(model).values())
    gpu = SimulatedGpu(exchanges[0].prompt.shape[1], RECORDED_EXPERTS[model], share, bus)
    tally = gpu.serve(exchanges, concurrency)
    return f"{tally.miss_share:.1%} / {tally.uploads / tally.calls:.1%}"


def token_times_s(response, experts):
    layers = response.shape[1]
    policy = ExpertPolicy(layers, experts)
    inside = SimulatedGpu(layers, experts, 0.5).inside
    sizes = np.ones(layers, np.int64)
    for token in response:
        outside = ~inside
        began_s = perf_counter()
        policy.note(token[:, None], 0)
        moves = policy.moves(inside, outside, sizes, 0, *WIDE_BUS)
        yield perf_counter() - began_s
        inside.put(moves.evicted, False)
        inside.put(moves.uploaded, True)


def main():
    print("| misses / uploads per call | requests | bus | half on the GPU | a quarter |")
    print("|---|---|---|---|---|")
    for model, concurrency in [*((model, 1) for model in RECORDED_EXPERTS), ("granite-3.1-1b", 4)]:
        for name, bus in BUSES.items():
            cells = " | ".join(cell(model, share, bus, concurrency) for share in (0.5, 0.25))
            print(f"| {model} | {concurrency} | {name} | {cells} |")
    for model, experts in ("gemma-4-26b", 128), ("qwen3-30b", 512):
        ((_, response),) = load_exchanges(model).values()
        times_us = 1e6 * np.min([list(token_times_s(response, experts)) for _ in range(5)], axis=0)
        print(
            f"{response.shape[1]} x {experts} experts: {times_us.mean():.0f} us/token, median {np.median(times_us):.0f}"
        )


if __name__ == "__main__":
    main()
