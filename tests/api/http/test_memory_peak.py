"""Under ``--memory``, a crowd of large requests takes no more than the limit."""

import json
import re
import sys
from collections import Counter

import pytest
import trio

from meshmoe.lab.local_mesh import open_local_mesh

pytestmark = [pytest.mark.soak, pytest.mark.skipif(sys.platform != "linux", reason="it reads the peak from /proc")]

LIMIT_MIB = 1000

BODIES = {
    "/v1/completions": {"prompt": "Hello", "max_tokens": 2, "attachment": "x" * (8 << 20)},
    "/v1/chat/completions": {"messages": [{"role": "user", "content": "\N{GRINNING FACE}" + "x" * (2 << 20)}]},
}


@pytest.mark.parametrize(("path", "status"), [("/v1/completions", 200), ("/v1/chat/completions", 400)])
def test_200_large_requests_stay_within_the_limit(tmp_path, tiny, path, status):
    body = json.dumps(BODIES[path]).encode()
    statuses = Counter()

    async def pieces():
        for at in range(0, len(body), 1 << 16):
            yield body[at : at + (1 << 16)]

    async def ask(node):
        async with node.client(600) as client:
            response = await client.post(path, content=pieces(), headers={"content-length": str(len(body))})
        statuses[response.status_code] += 1

    async def main():
        async with open_local_mesh(tmp_path) as mesh:
            node = mesh.add("a", "--threads", "1", "--memory", f"{LIMIT_MIB}MiB")
            node.prefix = ["env"]  # A forked node would begin with the test's memory.
            node.start("--model", str(tiny()))
            await mesh.wait_serving()
            async with trio.open_nursery() as nursery:
                for _ in range(200):
                    nursery.start_soon(ask, node)
            return await trio.Path(f"/proc/{node.pid}/status").read_text()

    peak_kib = int(re.search(r"VmHWM:\s+(\d+)", trio.run(main))[1])
    assert peak_kib >> 10 <= 1.1 * LIMIT_MIB
    assert statuses == {status: 200}
