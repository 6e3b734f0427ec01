"""A thread that is started without memory."""

import subprocess
import sys
from pathlib import Path

from tests.processes.memory_limit import WITH_FREE_HEAP

PROGRAM = """
import os, threading, time
from meshmoe.core.process.threads import checked_thread_starts
from tests.processes.memory_limit import allow_memory, deny_memory

def say(word):
    thread = threading.Thread(target=print, args=[word])
    thread.start()
    thread.join()

with checked_thread_starts():
    say("before")
    time.sleep(0.05)  # its stack goes to the cache
    deny_memory(os.getpid())
    try:
        say("started")
    except MemoryError:
        print("refused")
    allow_memory(os.getpid())
    say("after")
"""


def test_it_is_refused_and_nothing_hangs():
    command = [*WITH_FREE_HEAP, sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, timeout=60, check=False)
    assert done.stdout.split() == [b"before", b"refused", b"after"], done.stderr
