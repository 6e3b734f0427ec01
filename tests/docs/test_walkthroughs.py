"""The quick start works when it is followed in order, and the guide to daily life shows what really happens.

A tiny model on a local hub stands in for the published one. The pages' output is that of the published model, which
``pytest -s -m soak tests/docs/test_walkthroughs.py`` downloads, runs and prints.
"""

from __future__ import annotations

import os
import re
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from meshmoe.lab.models.tiny import make_tiny_checkpoint
from tests.docs.command_checks import ROOT
from tests.docs.machine import Machine
from tests.docs.quick_start import MODEL, TOKEN, steps
from tests.library.hub.hub_support import open_hub

pytestmark = pytest.mark.mesh


@pytest.fixture(
    params=[pytest.param("tiny", marks=pytest.mark.slow), pytest.param("published", marks=pytest.mark.soak)]
)
def machines(request: pytest.FixtureRequest) -> Iterator[dict[str, Machine]]:
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # short, because it gets sockets
        environment = {**os.environ, "HF_HOME": str(root / "hf")}
        if request.param == "tiny":
            hub = stack.enter_context(open_hub(make_tiny_checkpoint("qwen3_moe", root / "repository"), MODEL))
            environment |= {"HF_ENDPOINT": hub.url}
        made = {name: Machine(name, root / name, environment) for name in ("laptop", "desktop")}
        for machine in made.values():
            stack.callback(machine.cut_power)
        yield made


def page(name: str) -> str:
    return (ROOT / "docs" / name).read_text(encoding="utf-8")


def beginnings(output: str) -> set[str]:
    """The first word of each line, except for the continuations of the status's wrapped lines."""
    return {line.split()[0] for line in output.splitlines() if line.strip() and not line.startswith(10 * " ")}


def assert_shown(shown: str, printed: str) -> None:
    """Check that every line on the page is one that the command prints. Its figures depend on the machine."""
    sys.stdout.write(f"{printed}\n")
    assert beginnings(shown) - {"..."} <= beginnings(printed)


def test_the_quick_start_works_in_order(machines: dict[str, Machine]) -> None:
    token = TOKEN
    for name, lines, shown in steps():
        commands = "\n".join(lines)
        machine = machines[name]
        printed = ""
        for command in lines:
            printed += machine.type(command.replace(TOKEN, token))
        if "--peer" in commands:
            printed = machine.wait_for_log("holds the whole model")
        if "meshmoe status" in commands:
            printed = machine.wait_for_status("2 of 2 nodes up", "no effect")
        if "token new" in commands:
            token = printed.strip()
        if "curl" in commands:
            assert '"choices"' in printed
        is_generated = "meshmoe run" in commands or "token new" in commands
        assert_shown("" if is_generated else shown, printed)
    assert MODEL.partition("/")[2] in machines["laptop"].wait_for_status("2 of 2 nodes up")


def test_daily_life(machines: dict[str, Machine]) -> None:
    running, after_power_cut = re.findall(r"```text\n(.*?)```", page("daily-life.md"), re.DOTALL)
    laptop = machines["laptop"]
    desktop = machines["desktop"]
    for machine in machines.values():
        machine.type("meshmoe settings set capacity 60%")
    laptop.start("--model", MODEL)
    laptop.wait_for_log("add a machine: ")
    desktop.type(f"meshmoe join --peer {laptop.type('meshmoe token new').strip()}")
    desktop.wait_for_status("laptop alive no service")
    assert_shown(running, laptop.wait_for_status("2 of 2 nodes up", "laptop alive no service"))

    laptop.cut_power()
    desktop.cut_power()
    desktop.start()
    assert_shown(after_power_cut, desktop.wait_for_status("not serving", "start laptop", "laptop, last seen"))

    laptop.type("meshmoe join")
    desktop.wait_for_log("check it:")
    assert '"token_ids"' in desktop.type('meshmoe run "Hi" --max-tokens 1 --json')
