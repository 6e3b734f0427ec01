"""A node whose box has no memory left, in the middle of ten streams elsewhere: none of them shows it."""

import itertools
import signal
import subprocess
import sys

import httpx2
import pytest
import trio

from meshmoe.lab.local_mesh import NodeFailedError, open_local_mesh
from meshmoe.model.bundled import bundled_model_dir
from tests.lab.models.random_checkpoint import BenchShape, make_bench_checkpoint
from tests.processes.conftest import TOKENS
from tests.processes.failover import PROMPTS, start, stream_all
from tests.processes.memory_limit import HOG, WITH_FREE_HEAP, choose_first, deny_memory, memory_group

pytestmark = pytest.mark.mesh

SHARES = {"ant": "80%", "bee": "80%", "dog": "80%"}
"""Every expert has two custodians, one of which may be the victim."""

LOAD_S = 600


def started(command):
    return subprocess.Popen(command, stdin=subprocess.PIPE)


@pytest.mark.slow
def test_the_kernel_kills_a_node_for_memory(tmp_path, expected):
    """Another program of its box takes what was left; of the two, the kernel is told to kill the node."""

    async def main(group):
        async with open_local_mesh(tmp_path) as mesh:
            await start(mesh, SHARES, [], {"dog": group.prefix})
            victim, staying = mesh.nodes["dog"], [mesh.nodes["ant"], mesh.nodes["bee"]]
            choose_first(victim.pid)
            group.leave_bytes(64 << 20)
            hog = None

            async def fault():
                nonlocal hog
                command = [*group.prefix, sys.executable, "-c", HOG.format(mib=256)]
                hog = started(command)
                assert await victim.wait(60) == -signal.SIGKILL

            try:
                streams = await stream_all(staying, TOKENS, fault)
            finally:
                if hog is not None:
                    hog.communicate(timeout=30)
            assert group.killed >= 1
            await mesh.wait_settled("ant", "bee")
            return [stream.tokens for stream in streams]

    with memory_group() as group:
        if group is None:
            pytest.skip("this user may not make a control group for memory")
        assert trio.run(main, group) == expected


@pytest.mark.slow
def test_a_node_that_gets_no_more_memory(tmp_path, expected):
    """Streams elsewhere go on, with experts of others in place of its own.

    Its own request is refused or ends it, unless the route that it has measured as fastest needs no new memory here.
    """

    async def main():
        async with open_local_mesh(tmp_path) as mesh:
            await start(mesh, SHARES, [], {"dog": WITH_FREE_HEAP})
            victim, staying = mesh.nodes["dog"], [mesh.nodes["ant"], mesh.nodes["bee"]]

            async def fault():
                deny_memory(victim.pid)

            streams = await stream_all(staying, TOKENS, fault)
            body = {"model": "default", "prompt": PROMPTS[0], "max_tokens": 4, "temperature": 0, "ignore_eos": True}
            try:
                answer = await victim.complete(body)
            except (NodeFailedError, httpx2.TransportError) as error:
                refusal = str(error)
            else:
                refusal = None
                assert answer["choices"][0]["meshmoe"]["token_ids"] == expected[0][:4]
            assert refusal is None or "no memory left" in refusal or await victim.wait(60) is not None
            return [stream.tokens for stream in streams]

    assert trio.run(main) == expected


@pytest.mark.soak
def test_a_small_container_under_load(tmp_path):
    """1.5 GiB for a node that is told no sizes, of a model of 3.1 GiB; six clients of its own and two of its peer."""
    model = make_bench_checkpoint(tmp_path / "model", BenchShape(), tokenizer_from=bundled_model_dir())
    written = {"small": 0, "large": 0}

    async def ask(node, client):
        """Short prompts, and every fourth one long, one after the other."""
        for turn in itertools.count(client):
            prompt = " ".join(f"word {turn} {at}" for at in range(150 if turn % 4 == 0 else 4))
            async for chunk in node.stream({"model": "default", "prompt": prompt, "max_tokens": 24}):
                written[node.name] += sum(len(choice["meshmoe"]["token_ids"]) for choice in chunk["choices"])

    async def main(group):
        async with open_local_mesh(tmp_path) as mesh:
            large = mesh.add("large", "--capacity", "60%", "--threads", "1")
            small = mesh.add("small")
            small.prefix = group.prefix
            large.start("--model", str(model))
            small.start("--peer", await mesh.join_token("large"))
            await mesh.wait_serving()
            async with trio.open_nursery() as nursery:
                for client in range(8):
                    nursery.start_soon(ask, small if client < 6 else large, client)
                await trio.sleep(LOAD_S)
                nursery.cancel_scope.cancel()
            assert small.exit_code is None, small.last_words()
            assert group.killed == 0
            assert min(written.values()) > 0, written

    with memory_group() as group:
        if group is None:
            pytest.skip("this user may not make a control group for memory")
        group.leave_in_all(3 << 29)
        trio.run(main, group)
