"""Processes whose C libraries use different instruction sets form a group that has one node's bits."""

import pytest
import trio

from meshmoe.lab.local_mesh import open_local_mesh
from meshmoe.native.build import LIBRARIES, build, usable_kinds

pytestmark = [pytest.mark.mesh, pytest.mark.slow]

FLAGS = "--threads", "1", "--no-discovery", "--groups", "always", "--device", "cpu", "--weights", "4bit"


async def answer(node, prompt):
    body = {"model": "default", "prompt": prompt, "max_tokens": 16, "temperature": 0, "ignore_eos": True, "logprobs": 5}
    (choice,) = (await node.complete(body | {"meshmoe": {"drafts": 0}}))["choices"]
    return choice["meshmoe"]["token_ids"], choice["logprobs"]["top_logprobs"]


def test_a_group_of_mixed_cpu_variants(tmp_path):
    fastest, *others = usable_kinds()
    if not others:
        pytest.skip("this CPU runs only one variant")
    build(others[-1:], LIBRARIES)
    prompt = "The server process reads a request from the"  # Too short for the prefix cache.

    async def main():
        async with open_local_mesh(tmp_path) as mesh:
            a = mesh.add("a", *FLAGS, environment={"MESHMOE_PROCESSOR": fastest})
            a.start()
            await mesh.wait_serving("a")
            alone = await answer(a, prompt)
            b = mesh.add("b", *FLAGS, environment={"MESHMOE_PROCESSOR": others[-1]})
            b.start("--peer", await mesh.join_token("a"))
            await mesh.wait_serving("a", "b")
            await mesh.wait_settled("a", "b")
            with trio.fail_after(120):
                while not (groups := (await a.status())["groups"]["groups"]):
                    await trio.sleep(0.2)
            leader, follower = (mesh.nodes[name] for name in groups[0]["members"])
            assert await answer(leader, prompt) == alone
            assert (await follower.status())["groups"]["waited_s"] > 0
            assert (await leader.status())["groups"]["failures"] == 0

    trio.run(main)
