"""Each write of the stores fails in turn, as in SQLite's own tests; see ``crashing.py``."""

import os
import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="it preloads a library")]


@pytest.fixture(scope="module")
def faults(tmp_path_factory):
    library = tmp_path_factory.mktemp("faults") / "faults.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("faults.c"), "-ldl"], check=True)
    return library


CASES = [
    *product(["chats", "conversion", "moving", "files"], ["full", "io_error", "kill"]),
    *product(["backup", "restore"], ["full", "io_error", "kill", "flip"]),
]


@pytest.mark.parametrize(("scenario", "fault"), CASES)
def test_what_was_acknowledged_survives_the_failure_of_any_write(faults, tmp_path, scenario, fault):
    command = [sys.executable, "-m", "tests.api.chats.crashing", scenario, fault, tmp_path]
    environment = os.environ | {"LD_PRELOAD": str(faults)}
    done = subprocess.run(command, env=environment, cwd=Path(__file__).parents[3], capture_output=True, check=False)
    assert (done.returncode, b"Traceback" in done.stderr) == (0, False), done.stderr.decode()
    assert int(done.stdout) > 10
