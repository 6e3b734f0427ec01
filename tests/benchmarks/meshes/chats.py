"""``python -m tests.benchmarks.meshes.chats``: how the cost of the web page's chats grows with their number and size.

A node without a model has many short chats, and one with a long message. Each row gives the node's CPU time for one
request, and the longest wait for ``/health`` meanwhile. It fails if ten times the data takes over `GROWTH_MAX` times
the CPU time.
"""

import sys
import tempfile
from contextlib import closing
from pathlib import Path
from time import perf_counter

import httpx2
import psutil
import trio

from meshmoe.api.chats.store import ChatStore
from meshmoe.lab.local_mesh import open_local_mesh
from tests.api.chats.support import body_with, imported

SIZES = ((1_000, 400_000), (10_000, 4_000_000))
"""The number of chats, and the characters of the long message."""

ROUNDS = 10
GROWTH_MAX = 20

_RESOLUTION_S = 0.005
"""Shorter times are rounded up to this, because the kernel counts CPU time in ticks."""

REQUESTS = {
    "list": ("GET", "/mesh/chats"),
    "open": ("GET", "/mesh/chats/long{}"),
    "export as Markdown": ("GET", "/mesh/chats/long{}/export?format=md"),
    "export as JSON": ("GET", "/mesh/chats/long{}/export?format=json"),
    "delete": ("DELETE", "/mesh/chats/long{}"),
}


def fill(state, chats):
    def write(account):
        for number in range(chats):
            imported(f"Question {number}? " * 20, "And why?")(account.chat(f"c{number}"))

    store = ChatStore(state)
    with closing(store.database):
        store.write("owner", write)


async def timed(client, process, method, path):
    """Return the CPU seconds of one request, and the longest wait for ``/health`` in seconds."""
    waits_s = [0.0]

    async def check_health():
        while True:
            began_s = perf_counter()
            with trio.CancelScope(shield=True):
                (await client.get("/health")).raise_for_status()
            waits_s.append(perf_counter() - began_s)
            await trio.sleep(0.1)

    before_s = sum(process.cpu_times()[:2])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(check_health)
        for number in range(ROUNDS):
            (await client.request(method, path.format(number))).raise_for_status()
        nursery.cancel_scope.cancel()
    return (sum(process.cpu_times()[:2]) - before_s) / ROUNDS, max(waits_s)


async def measure(directory, chats, characters):
    """Print a row for each request, and return their CPU times."""
    times_s = []
    async with open_local_mesh(directory) as mesh:
        node = mesh.add("n", "--no-model")
        fill(node.directory / "state", chats)
        node.start()
        await mesh.wait_serving()
        transport = httpx2.AsyncHTTPTransport(uds=str(node.socket_path))
        async with httpx2.AsyncClient(transport=transport, base_url="http://localhost", timeout=300) as client:
            body = body_with("~" * (characters // 2) + "`\n" + "A line of text.\n" * (characters // 32))
            for number in range(ROUNDS):
                (await client.put(f"/mesh/chats/long{number}", json=body)).raise_for_status()
            for name, request in REQUESTS.items():
                cpu_s, wait_s = await timed(client, psutil.Process(node.pid), *request)
                print(f"| {chats:,} | {characters // 1000:,} | {name} | {1000 * cpu_s:.0f} | {1000 * wait_s:.0f} |")
                times_s.append(max(cpu_s, _RESOLUTION_S))
    return times_s


async def main():
    print("| chats | message, kB | request | CPU, ms | longest `/health`, ms |\n|---|---|---|---|---|")
    with tempfile.TemporaryDirectory(prefix="mm-") as directory:
        small, large = [await measure(Path(directory, str(at)), *size) for at, size in enumerate(SIZES)]
    growth = max(after / before for before, after in zip(small, large, strict=True))
    print(f"the largest growth is {growth:.1f}×")
    return growth > GROWTH_MAX


if __name__ == "__main__":
    sys.exit(trio.run(main))
