"""A mesh of this Python and the oldest supported one, which `make test-oldest-python` installs."""

import subprocess
import sys
from pathlib import Path

import pytest
import trio

from meshmoe.core.system import system
from meshmoe.lab.local_mesh import open_local_mesh
from tests.system.comparing import FLAGS, results

OLDEST = Path(__file__).parents[2] / ".venv/3.12/bin/python"

pytestmark = [pytest.mark.soak, pytest.mark.mesh]


def launch_on_oldest(prefix, arguments, environment, log_path, stdin):
    with log_path.open("ab") as log:
        return system.start_child([*prefix, str(OLDEST), "-m", "meshmoe", *arguments], log, environment, stdin)


def test_the_oldest_python_has_the_recorded_bits():
    done = subprocess.run([OLDEST, "-m", "meshmoe", "doctor", "--self-test"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.skipif(sys.version_info < (3, 13), reason="this Python is the oldest one")
def test_nodes_on_two_pythons_generate_one_nodes_tokens(tmp_path_factory):
    async def main():
        async with open_local_mesh(tmp_path_factory.mktemp("m")) as mesh:
            alone = mesh.add("alone", *FLAGS)
            alone.start()
            await mesh.wait_serving()
            expected = await results(alone)
            await alone.stop()

            new = mesh.add("new", *FLAGS, "--capacity", "60%")
            new.start()
            old = mesh.add("old", *FLAGS, "--capacity", "60%")
            old.launch = launch_on_oldest
            old.start("--peer", await mesh.join_token("new"))
            await mesh.wait_serving("new", "old")
            await mesh.wait_settled("new", "old")
            for node in (new, old):
                status = await node.status()
                assert all(0 < peer["experts_held"] < status["coverage"]["total"] for peer in status["peers"])
                assert await results(node) == expected

    trio.run(main)
