"""What a batch job costs the running requests, and another key's first token.

    python -m tests.benchmarks.engine.batch_job MODEL [--requests 1000]

One node with default flags serves two keys. First a full batch of long responses decodes, in turn with and without the
waiting requests. Then the job runs to its end, while the other key sends a prompt from time to time. Its first
prompt follows the job's requests at once, while the node is still reading those, and is reported separately.
"""

import argparse
import gc
import itertools
import json
import random
import tempfile
from collections import Counter
from pathlib import Path
from statistics import median
from time import perf_counter

import trio

from meshmoe.core.system import system
from meshmoe.engine.limits import EngineLimits
from meshmoe.lab.local_mesh import open_local_mesh

WINDOW_S = 3.0
PAUSE_S = 0.3
ROUNDS = 5
JOB_TOKENS = 16, 8
"""The prompt and the response of a request of the job."""
CHAT_TOKENS = 64
UNTIL_FULL = -1
"""The ``max_tokens`` of a long response."""

RUNNING = EngineLimits().active_max


class Clients:
    """Sends each request on its own connection, at a much lower cost than an HTTP library's pool."""

    def __init__(self, node, keys):
        self._node = node
        self._keys = keys
        self._random = random.Random(0)

    async def complete(self, name, prompt_tokens, max_tokens):
        """Return the status of a request with a random prompt."""
        prompt = self._random.choices(range(10, 250), k=prompt_tokens)
        fields = {"prompt": prompt, "max_tokens": max_tokens, "ignore_eos": True, "temperature": 0}
        if max_tokens == UNTIL_FULL:  # Such a response repeats itself, and accepted drafts would decide its speed.
            fields["meshmoe"] = {"drafts": "off"}
        body = json.dumps(fields)
        head = f"POST /v1/completions HTTP/1.0\r\nx-api-key: {self._keys[name]}\r\ncontent-length: {len(body)}"
        async with await trio.open_unix_socket(self._node.socket_path) as stream:
            await stream.send_all(f"{head}\r\n\r\n{body}".encode())
            return int((await stream.receive_some()).split()[1])

    async def first_token_s(self):
        began_s = perf_counter()
        assert await self.complete("chat", CHAT_TOKENS, 1) == 200
        return perf_counter() - began_s

    async def usage(self):
        return next((key for key in (await self._node.status())["usage"] if key["name"] == "job"), Counter())

    async def wait_for(self, fewest, most):
        """Wait until the node has so many of the job's requests."""
        while not fewest() <= (usage := await self.usage())["running"] + usage["waiting"] <= most:
            await trio.sleep(0.2)

    async def tokens_per_s(self):
        before = (await self.usage())["completion_tokens"]
        began_s = perf_counter()
        await trio.sleep(WINDOW_S)
        return ((await self.usage())["completion_tokens"] - before) / (perf_counter() - began_s)


async def compare_speeds(clients, requests):
    """Return the running requests' tokens/s without and with waiting ones, before and after each other."""

    async def keep_running():
        while True:
            await clients.complete("job", JOB_TOKENS[0], UNTIL_FULL)

    alone = []
    beside = []
    async with trio.open_nursery() as running:
        for _ in range(RUNNING):
            running.start_soon(keep_running)
        await clients.wait_for(lambda: RUNNING // 2, RUNNING)
        await trio.sleep(WINDOW_S / 2)
        alone.append(await clients.tokens_per_s())
        for _ in range(ROUNDS):
            async with trio.open_nursery() as waiting:
                for _ in range(requests):
                    waiting.start_soon(clients.complete, "job", JOB_TOKENS[0], UNTIL_FULL)
                await clients.wait_for(lambda waiting=waiting: len(waiting.child_tasks), requests + RUNNING)
                beside.append(await clients.tokens_per_s())
                waiting.cancel_scope.cancel()
            await clients.wait_for(int, RUNNING)
            alone.append(await clients.tokens_per_s())
        running.cancel_scope.cancel()
    await clients.wait_for(int, 0)
    return [(before + after) / 2 for before, after in itertools.pairwise(alone)], beside


async def run_job(clients, requests):
    """Return the statuses of the job's requests, and the other key's times to first token meanwhile."""
    statuses = Counter()
    times_s = []

    async def one():
        statuses[await clients.complete("job", *JOB_TOKENS)] += 1

    async with trio.open_nursery() as nursery:
        for _ in range(requests):
            nursery.start_soon(one)
        while len(times_s) < 2 or statuses.total() < requests - RUNNING:
            await trio.sleep(PAUSE_S)
            times_s.append(await clients.first_token_s())
    return statuses, times_s


async def measure(directory, model, requests):
    async with open_local_mesh(directory) as mesh:
        node = mesh.add("a")
        node.start("--model", model)
        await mesh.wait_serving()
        await mesh.wait_settled()
        async with node.client() as client:
            keys = {
                name: (await client.post("/mesh/keys", json={"name": name})).json()["key"] for name in ("job", "chat")
            }
        clients = Clients(node, keys)
        idle_s = median([await clients.first_token_s() for _ in range(9)][2:])
        alone, beside = await compare_speeds(clients, requests)
        statuses, (arriving_s, *times_s) = await run_job(clients, requests)
    ratios = [one / other for one, other in zip(beside, alone, strict=True) if other] or [0.0]
    print(f"{RUNNING} requests: {median(alone):.0f} tokens/s, and {median(ratios):.3f} of that beside the job")
    print(f"that share in each round: {', '.join(f'{ratio:.2f}' for ratio in ratios)}")
    step_s = RUNNING / max(1, median(alone))
    bound_s = 2 * idle_s + step_s
    print(f"one of their steps: {1000 * step_s:.0f} ms")
    print(f"first token on an idle node: {1000 * idle_s:.0f} ms")
    print(f"while the job arrives: {1000 * arriving_s:.0f} ms")
    print(f"beside the job: median {1000 * median(times_s):.0f} ms, longest {1000 * max(times_s):.0f} ms")
    within = sum(time_s <= bound_s for time_s in times_s)
    print(f"within twice the idle time plus a step, {1000 * bound_s:.0f} ms: {within} of {len(times_s)}")
    print(f"the job's statuses: {dict(statuses)}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("--requests", type=int, default=1000)
    arguments = parser.parse_args()
    gc.disable()  # The client's own pauses would count as the node's.
    system.raise_descriptor_limit(system.descriptor_limit(4096))
    with tempfile.TemporaryDirectory() as directory:
        trio.run(measure, Path(directory), arguments.model, arguments.requests)


if __name__ == "__main__":
    main()
