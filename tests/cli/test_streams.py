"""Commands whose output or log has nowhere to go, as processes."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

LOG = """
import logging, sys
from meshmoe.cli.failures import guarded
from meshmoe.cli.logs import Log

def call():
    console = Log("human", verbose=False, node="a").console()
    for number in range(3000):
        logging.getLogger("meshmoe").info("line %d %s", number, "x" * 80)
    console.print("serves")
    sys.stdout.write("alive\\n")

sys.exit(guarded(call))
"""


def log_to(stderr: int) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", LOG], stdout=subprocess.PIPE, stderr=stderr, text=True, check=False)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["gone", "full", "stuck"])
def test_a_log_that_nobody_takes_holds_nothing_up(how: str) -> None:
    began_s = time.monotonic()
    reading, writing = os.pipe()
    if how == "gone":
        os.close(reading)
    elif how == "full":
        os.close(writing)
        writing = os.open("/dev/full", os.O_WRONLY)
    done = log_to(writing)
    os.close(writing)
    assert (done.returncode, done.stdout) == (0, "alive\n")
    assert time.monotonic() - began_s < 30
    if how == "stuck":
        with os.fdopen(reading) as log:
            assert "line 0 " in log.readline()


def meshmoe(*arguments: str | bytes, closed: str = "", stdout: Path | None = None) -> subprocess.CompletedProcess[str]:
    command = ["sh", "-c", f'exec "$@" {closed}', "sh", sys.executable, "-m", "meshmoe.cli.main", *arguments]
    with Path(stdout or os.devnull).open("wb") as file:
        return subprocess.run(command, stdout=file, stderr=subprocess.PIPE, text=True, check=False)


def test_output_on_a_full_disk_is_one_line() -> None:
    done = meshmoe("--help", stdout=Path("/dev/full"))
    assert done.returncode == 1
    assert done.stderr == "meshmoe: standard output cannot be written: No space left on device\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", [("--help",), ("join", "--help"), ("doctor", "--no-ports"), ("doctor", "--no-ports", "--json")]
)
def test_a_reader_that_has_gone(command: tuple[str, ...]) -> None:
    """``| head -0``: by click, by rich, and by what is written at the end."""
    reading, writing = os.pipe()
    os.close(reading)
    done = subprocess.run(
        [sys.executable, "-m", "meshmoe.cli.main", *command], stdout=writing, stderr=subprocess.PIPE, text=True
    )
    os.close(writing)
    assert (done.returncode, done.stderr) == (141, "")


@pytest.mark.slow
@pytest.mark.parametrize("closed", [">&-", "<&- >&-", "<&- >&- 2>&-"])
def test_streams_that_are_closed_at_the_start(closed: str) -> None:
    done = meshmoe("--help", closed=closed)
    assert (done.returncode, done.stderr) == (0, "")


def test_an_argument_that_is_not_utf_8_is_named(tmp_path: Path) -> None:
    done = meshmoe("run", b"caf\xe9, noun:", "--socket", str(tmp_path / "none.sock"))
    assert done.returncode == 2
    assert done.stderr.startswith(r"meshmoe: the argument 'caf\xe9, noun:' is not UTF-8 text: convert it")
