"""Every command in the README and in docs/ is run against a real node, or, where it cannot be, checked.

A fenced block of ``sh`` or ``python`` is run as it stands, in a directory of its own, with a node of the bundled model
on the default socket. Not run but checked are

- lines of a command that lives until it is stopped (``meshmoe join``): its options are parsed as it does itself;
- blocks after a comment ``<!-- not run: WHY -->``: ``meshmoe`` lines are parsed, ``make`` targets must exist;
- blocks after a comment ``<!-- on MACHINE -->``, which `tests.docs.test_walkthroughs` runs in their order;
- blocks after a comment ``<!-- run by: TEST -->``, which that test in `tests.docs.test_examples` runs.

A reason is required, so that the exceptions can be read in the source of the pages.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from tests.docs.command_checks import check, leaf_of
from tests.docs.pages import PAGES, Block, blocks, inline_code, manual
from tests.docs.running import RunningNode

LIVES_ON = re.compile(r"^meshmoe join\b")
BLOCK_S_MAX = 300
ONLY_LOOKS = re.compile(r"meshmoe (--version|status|list|ps|show|disk|key list|token list)( -(?!-watch)[\w-]+)*")
"""Matches the commands in the pages' text that end by themselves, change nothing, and need no argument."""


BLOCKS = list(blocks())


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with RunningNode(tmp_path_factory.mktemp("d")) as running:
        yield running


@pytest.mark.parametrize("block", [b for b in BLOCKS if b.why_not is not None], ids=str)
def test_what_is_not_run_is_spelled_right(block: Block) -> None:
    assert len((block.why_not or "").split()) >= 3, "a reason, please"
    if block.language == "python":
        compile(block.body, str(block), "exec")
        return
    for command in block.commands:
        check(command)


@pytest.mark.mesh
@pytest.mark.parametrize("block", [b for b in BLOCKS if b.why_not is None], ids=str)
def test_commands_work(block: Block, node: RunningNode, tmp_path: Path) -> None:
    if block.language == "python":
        program, script = [sys.executable, "-"], block.body
    else:
        living = [command for command in block.commands if LIVES_ON.match(command)]
        for command in living:
            check(command)
        rest = [command for command in block.commands if command not in living]
        if not rest:
            return
        program, script = ["bash", "-euo", "pipefail"], "\n".join(rest)
    done = subprocess.run(
        program,
        input=script,
        cwd=tmp_path,
        env=node.environment(tmp_path),
        capture_output=True,
        text=True,
        timeout=BLOCK_S_MAX,
        check=False,
    )
    assert done.returncode == 0, f"{block}\n{script}\n{done.stdout}\n{done.stderr}"
    assert '"error":' not in done.stdout  # as a key: a model may write the word


@pytest.mark.slow
@pytest.mark.mesh
@pytest.mark.parametrize("command", sorted({code for code in inline_code(manual()) if ONLY_LOOKS.fullmatch(code)}))
def test_commands_in_the_text_work(command: str, node: RunningNode, tmp_path: Path) -> None:
    environment = node.environment(tmp_path)
    done = subprocess.run(["sh", "-c", command], env=environment, capture_output=True, text=True, timeout=BLOCK_S_MAX)
    assert (done.returncode, bool(done.stdout)) == (0, True), done.stderr


@pytest.mark.slow
@pytest.mark.mesh
def test_tokens_and_keys_are_made_listed_and_revoked(node: RunningNode, tmp_path: Path) -> None:
    def output_of(command: str) -> str:
        return subprocess.check_output(["sh", "-c", command], env=node.environment(tmp_path), text=True)

    output_of("meshmoe token new --for 2h --label attic")
    (made,) = (one for one in json.loads(output_of("meshmoe token list --json"))["tokens"] if one["label"] == "attic")
    output_of(f"meshmoe token revoke {made['id']}")
    assert re.search("attic.*revoked", output_of("meshmoe token list"))
    assert "new secret" in output_of("meshmoe token rotate")
    output_of("meshmoe key new anna --admin")
    before = output_of("meshmoe key list")
    output_of("meshmoe key revoke anna")
    assert "anna" in before
    assert output_of("meshmoe key list") != before
    assert "without a key" in output_of("! meshmoe key inherit anonymous 2>&1")


@pytest.mark.slow
@pytest.mark.mesh
def test_a_running_node_is_saved_and_restored_elsewhere(node: RunningNode, tmp_path: Path) -> None:
    def output_of(command: str) -> str:
        environment = node.environment(tmp_path)
        return subprocess.check_output(["sh", "-c", command], env=environment, cwd=tmp_path, text=True)

    output_of("meshmoe key new ben")
    keys = re.match(r"saved (\d+ keys?),", output_of("meshmoe backup saved"))[1]
    assert f"restored {keys}," in output_of("meshmoe restore saved --state elsewhere")


@pytest.mark.slow
@pytest.mark.mesh
def test_a_plan_takes_the_routing_that_the_node_has_traced(node: RunningNode, tmp_path: Path) -> None:
    script = """
        curl -s --unix-socket "$XDG_RUNTIME_DIR/meshmoe/meshmoe.sock" http://localhost/v1/completions \\
            -d '{"prompt": "telescope: an", "max_tokens": 300, "ignore_eos": true}'
        for _ in $(seq 300); do    # the node collects its routing at intervals
            meshmoe trace --out mine.npz && break
            sleep 1
        done
        meshmoe plan three-rooms --trace mine.npz
    """
    assert "tokens/s" in subprocess.check_output(
        ["sh", "-ec", script], cwd=tmp_path, env=node.environment(tmp_path), text=True
    )


def test_every_command_of_the_manual_is_run():
    """The commands that only its text names must be typed by a test of this directory."""
    tests = "".join(file.read_text("utf-8") for file in Path(__file__).parent.glob("test_*.py"))
    assert not [block.test for block in BLOCKS if block.test and f"def {block.test}(lines" not in tests]
    named = {code for code in inline_code(manual()) if re.match("meshmoe (?!bench)[a-z]", code)}
    run = [code for code in named if ONLY_LOOKS.fullmatch(code)]
    run += [line for block in BLOCKS if block.test or block.why_not is None for line in block.commands]
    run += re.findall(r'"(meshmoe [a-z][^"]*)"', tests)
    reached = {leaf_of(line.split()[1:])[0] for line in run if line.startswith("meshmoe ")}
    leaves = {code: leaf_of(code.split()[1:])[0] for code in named}
    assert not [code for code, leaf in leaves.items() if leaf not in reached and not isinstance(leaf, click.Group)]


def test_the_pages_have_commands() -> None:
    """The pattern finds what people see: as many fences as lines that open one."""
    opened = sum(
        len(re.findall(r"^ *```(?:sh|python)$", page.read_text(encoding="utf-8"), re.MULTILINE)) for page in PAGES
    )
    assert len(BLOCKS) == opened > 10
