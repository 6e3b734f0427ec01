"""A run whose tests all pass still fails if a worker crashes afterwards."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

CONFTEST = """
import atexit, os, resource
from tests.worker_crashes import WorkerCrashes

def pytest_configure(config):
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    config.pluginmanager.register(WorkerCrashes())

def pytest_sessionfinish():
    if "PYTEST_XDIST_WORKER" in os.environ:
        {ending}
"""


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["atexit.register(os.abort)", "os.abort()"])
def test_a_crash_after_the_last_test_fails_the_run(tmp_path, ending):
    (tmp_path / "conftest.py").write_text(CONFTEST.format(ending=ending))
    (tmp_path / "test_one.py").write_text("def test_one():\n    assert True\n")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment |= {"PYTHONPATH": str(Path(__file__).parents[2]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "xdist.plugin", "-n", "1", "--max-worker-restart=0"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert "1 passed" in done.stdout
    assert (done.returncode, "worker gw0 has crashed" in done.stdout) == (1, True), done.stdout
