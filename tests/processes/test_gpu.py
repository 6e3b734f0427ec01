"""Three processes, one with a card (emulated): everybody's tokens are one node's, whatever becomes of the card."""

import shutil
import signal
import sys

import pytest
import trio

from meshmoe.lab.local_mesh import open_local_mesh
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from tests.node.support import GREEDY, written_alone

pytestmark = [
    pytest.mark.mesh,
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("g++") is None, reason="emulated cards need g++"),
]

PROMPT = list(range(5, 45))


def test_a_mesh_with_a_gpu(tmp_path):
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path / "model")
    (alone,) = trio.run(written_alone, directory, [tuple(PROMPT)], [GREEDY])
    expected = [token for token, _ in alone]

    async def main():
        async with open_local_mesh(tmp_path) as mesh:
            for name in ("gpu", "one", "two"):
                flags = "--capacity", "60%", "--threads", "1", "--kv-cache", "16MiB"
                mesh.add(name, "--model", str(directory), *flags, "--device", "cuda" if name == "gpu" else "cpu")
            gpu, *others = mesh.nodes.values()
            gpu.prefix = [sys.executable, "-m", "tests.processes.with_gpu"]
            gpu.start()
            word = await mesh.join_token("gpu")
            for other in others:
                other.start("--peer", word)
            await mesh.wait_serving()

            async def write(*nodes):
                for node in nodes:
                    body = {"model": "default", "prompt": PROMPT, "max_tokens": GREEDY.max_tokens, "temperature": 0}
                    answer = await node.complete({**body, "ignore_eos": True})
                    assert answer["choices"][0]["meshmoe"]["token_ids"] == expected

            await write(gpu, *others)
            await gpu.wait_status(lambda status: status["gpu"]["experts"] > 0, "on its card")
            gpu.send_signal(signal.SIGUSR2)
            await trio.sleep(2.5)  # it looks every other second
            await write(gpu, *others)
            assert (await gpu.status())["gpu"]["experts"] == 0
            gpu.send_signal(signal.SIGUSR1)
            await write(gpu, *others)
            assert (await gpu.status())["gpu"] is None
            assert "computes with its processor (CPU) from now on" in gpu.log_path.read_text()

    trio.run(main)
