"""``python -m tests.benchmarks.group_members``: what each further member adds to a group's exchanges.

Processes with a core each imitate decoding with the Qwen3-30B-A3B architecture: they read weights, and then exchange
their shares of 17 KiB over loopback. Groups larger than the number of cores are left out. The last column is the time
that a member would save if it encrypted its share once, instead of once for each peer.
"""

import ctypes
import multiprocessing
import socket
import time
from itertools import combinations
from statistics import median

import numpy as np
import psutil

from meshmoe.native.exchange import MEMBERS_MAX, Exchange, cipher
from meshmoe.native.library import library

RESULT_BYTES = 17 << 10
"""The mean size of all members' results in one of a layer's three exchanges."""

EXCHANGES = 3000


def cold_s(step, before=lambda: None):
    """Return the median time of a step, when 3.5 MiB of weights have been read since the last one."""
    weights = np.ones((40, 7 << 16), np.int64)
    took_s = []
    for at in range(EXCHANGES):
        weights[at % len(weights)].sum()
        before()
        began_s = time.perf_counter()
        step()
        took_s.append(time.perf_counter() - began_s)
    return median(took_s)


def encryption_s(size_bytes):
    """Return the time to encrypt a share for a further peer, right after it was encrypted for the first."""
    pointer = ctypes.c_void_p
    size = ctypes.c_uint64
    signature = ctypes.CFUNCTYPE(ctypes.c_int, pointer, pointer, pointer, size, pointer, size, *3 * [pointer])
    function = signature(cipher()[0])
    content = bytes(size_bytes)
    frame = ctypes.create_string_buffer(size_bytes + 16)

    def encrypt():
        function(frame, None, content, size_bytes, content, 16, None, bytes(12), bytes(32))

    return cold_s(encrypt, encrypt)


def member(rank, connections, results):
    process = psutil.Process()
    process.cpu_affinity([process.cpu_affinity()[rank]])
    exchange = Exchange(rank, connections, bytes(32))
    others = sum(1 << other for other in connections)
    share = bytes(RESULT_BYTES // (len(connections) + 1))
    results.put(cold_s(lambda: exchange.trade(share, to=others, sources=others)))


def exchange_s(count):
    """Return the time that the members of a group spend in an exchange."""
    connections = [{} for _ in range(count)]
    with socket.create_server(("127.0.0.1", 0)) as server:
        for one, other in combinations(range(count), 2):
            connections[one][other] = socket.create_connection(server.getsockname())
            connections[other][one] = server.accept()[0]
            for end in connections[one][other], connections[other][one]:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    spawn = multiprocessing.get_context("spawn")
    results = spawn.Queue()
    members = [spawn.Process(target=member, args=(rank, own, results)) for rank, own in enumerate(connections)]
    for one in members:
        one.start()
    took_s = median(results.get() for _ in members)
    for one in members:
        one.join()
    return took_s


if __name__ == "__main__":
    library()
    print("| members | µs per exchange | of which repeated encryption |\n|---|---|---|")
    for count in range(2, min(MEMBERS_MAX, len(psutil.Process().cpu_affinity())) + 1):
        repeated_s = (count - 2) * encryption_s(RESULT_BYTES // count)
        print(f"| {count} | {1e6 * exchange_s(count):.0f} | {1e6 * repeated_s:.0f} |", flush=True)
