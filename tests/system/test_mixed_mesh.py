"""Meshes of Linux nodes and a Windows node, which runs the installed wheel under Wine: `make test-windows`."""

import json
import os
import signal
import socket
from contextlib import asynccontextmanager
from pathlib import Path

import httpx2
import pytest
import trio

from meshmoe.core.ids import NodeId
from meshmoe.core.system import system
from meshmoe.lab.local_mesh import LocalNode, open_local_mesh
from meshmoe.model.bundled import bundled_model_dir
from tests.system.comparing import FLAGS, REQUESTS, results

pytestmark = [
    pytest.mark.soak,
    pytest.mark.mesh,
    pytest.mark.skipif("WINE_DIR" not in os.environ, reason="needs the Wine that `make test-windows` sets up"),
]

START_S_MAX = 900


class WindowsNode(LocalNode):
    """A node under Wine. Its directories have spaces and letters that no single code page holds."""

    def __init__(self, directory, *arguments):
        super().__init__("windows", directory / "Zoë 模型", list(arguments), {})
        self.directory.mkdir()
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self._port = probe.getsockname()[1]

    def _command(self, *arguments):
        """Return a command line. -P keeps it from importing the checkout instead of the wheel."""
        python = Path(os.environ["WINE_DIR"]) / "python"
        return [python, "-P", "-m", "meshmoe", *arguments, "--socket", self._windows_path("node.sock")]

    def _windows_path(self, name):
        return "Z:" + str(self.directory / name).replace("/", "\\")

    def start(self, *extra):
        listening = ("--listen", "127.0.0.1:0", "--http", f"127.0.0.1:{self._port}")
        identity = ("--name", self.name, "--state", self._windows_path("state"))
        command = self._command("join", *identity, *listening, *self._arguments, *extra)
        with self.log_path.open("ab") as log:
            self._process = system.start_child(command, log)

    def client(self, timeout_s=300.0):
        return httpx2.AsyncClient(base_url=f"http://127.0.0.1:{self._port}", timeout=timeout_s, trust_env=False)

    async def run(self, *arguments, stdin=b""):
        """Run another command on this node's machine, and return its output."""
        options = {"stdin": stdin, "capture_stdout": True, "capture_stderr": True}
        done = await trio.run_process(self._command(*arguments), check=False, **options)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.decode()


@asynccontextmanager
async def mixed_mesh(directory, model, *windows_flags):
    """Yield a mesh, its Linux node, that node's results alone, and a Windows node that has joined by token."""
    async with open_local_mesh(directory, START_S_MAX) as mesh:
        linux = mesh.add("linux", *FLAGS, "--model", str(model))
        linux.start()
        await mesh.wait_serving()
        expected = await results(linux)
        windows = mesh.nodes[NodeId("windows")] = WindowsNode(directory, *FLAGS, *windows_flags)
        windows.start("--peer", await mesh.join_token("linux"))
        await mesh.wait_serving()
        yield mesh, linux, windows, expected


def holds_everything(status):
    return bool(status["coverage"]) and status["peers"][0]["experts_held"] == status["coverage"]["total"]


def test_a_recurrent_model_has_the_same_bits_and_survives_a_kill_on_either_system(tiny, tmp_path_factory):
    async def main():
        async with mixed_mesh(tmp_path_factory.mktemp("m"), tiny("qwen3_next")) as (mesh, linux, windows, expected):
            await windows.wait_status(holds_everything, "holding all experts")
            assert list(windows.directory.glob("state/models/*/experts/*.bin"))
            assert await results(windows) == expected
            await linux.stop()
            assert await results(windows) == expected

            # This node gets its trunk from Windows, which also computes for it: only one expert fits.
            small = mesh.add("small", *FLAGS, "--capacity", "40KiB")
            small.start("--peer", (await windows.run("token", "new")).split()[0])
            await mesh.wait_serving("windows", "small")
            assert await results(small) == expected

            # Windows dies while it is the only node that computes for the request, and Linux takes over.
            linux.start()
            await mesh.wait_serving()
            long = REQUESTS[1] | {"max_tokens": 200, "logprobs": None}
            whole = (await linux.complete(long))["choices"][0]["meshmoe"]["token_ids"]
            linux.send_signal(signal.SIGSTOP)
            tokens = []
            async for chunk in small.stream(long):
                tokens += [token for choice in chunk["choices"] for token in choice["meshmoe"]["token_ids"]]
                if len(tokens) >= 8 and windows.exit_code is None:
                    await windows.stop()
                    linux.send_signal(signal.SIGCONT)
            assert windows.exit_code == -signal.SIGKILL
            assert tokens == whole
            assert await results(small) == expected

    trio.run(main)


def test_a_windows_node_uses_its_peers_serves_its_commands_and_leaves_on_ctrl_c(tmp_path_factory):
    async def main():
        directory = tmp_path_factory.mktemp("m")
        async with mixed_mesh(directory, bundled_model_dir(), "--capacity", "8MiB") as (_, linux, windows, expected):
            assert await results(windows) == expected
            greedy = (await linux.complete(REQUESTS[0] | {"prompt": "import os", "max_tokens": 8}))["choices"][0][
                "text"
            ]
            answer = await windows.run(
                "run", "--json", "--max-tokens", "8", "--temperature", "0", "-", stdin=b"import os"
            )
            assert json.loads(answer)["text"] == greedy
            assert "linux" in await windows.run("status")
            findings = {one["what"]: one["state"] for one in json.loads(await windows.run("doctor", "--json"))}
            assert findings["node"] != "fail"  # It is a note while the CPU is busy.

            windows.send_signal(signal.SIGINT)  # Wine turns it into a console's Ctrl-C
            assert await windows.wait(120) == 0, windows.last_words()
            assert not (windows.directory / "node.sock").exists()
            await linux.wait_status(lambda status: status["peers"][1]["state"] == "left", "told of the leave")

    trio.run(main)
