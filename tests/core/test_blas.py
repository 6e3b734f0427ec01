"""NumPy's BLAS starts no threads in a node."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import os, sys, psutil
import meshmoe.cli.main, meshmoe.cli.join
from meshmoe.core.process.blas import import_numpy_single_threaded
threads = psutil.Process().num_threads()
import_numpy_single_threaded()
numpy = sys.modules["numpy"]
numpy.ones((300, 300)) @ numpy.ones((300, 300))
print(threads, psutil.Process().num_threads(), os.environ.get("OPENBLAS_NUM_THREADS"))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="other systems start threads of their own")
@pytest.mark.parametrize("setting", [None, pytest.param("2", marks=pytest.mark.slow)])
def test_no_thread_is_started_and_the_environment_is_unchanged(setting):
    environment = {name: value for name, value in os.environ.items() if not name.endswith("_NUM_THREADS")}
    environment |= {"OPENBLAS_NUM_THREADS": setting} if setting else {}
    done = subprocess.run([sys.executable, "-c", PROGRAM], env=environment, capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["1", "1", str(setting)]
