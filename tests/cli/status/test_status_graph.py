from __future__ import annotations

import io
import xml.etree.ElementTree as ElementTree
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import Result
from msgspec.structs import replace
from PIL import Image
from rich.console import Console

from meshmoe.cli.doctor import _node
from meshmoe.cli.views.drawing import graph_shapes
from meshmoe.cli.views.expert_map import expert_map
from meshmoe.cli.views.status_view import _one_line, status_graph
from meshmoe.status.weights import PlacementStatus
from tests.api.scripted import ScriptedService
from tests.api.serving import Served

type Invoke = Callable[..., Result]


def test_svg(served: Served, invoke: Invoke, tmp_path: Path) -> None:
    assert invoke("status", "--graph", str(tmp_path / "mesh.svg")).exit_code == 0
    root = ElementTree.parse(tmp_path / "mesh.svg").getroot()
    texts = [element.text for element in root.iter("{http://www.w3.org/2000/svg}text")]
    assert "b-with-a-longer-name" in texts
    assert "1.25 ms, 500 Mbit/s" in texts
    assert "50% of the experts" in texts
    assert "38% of the experts, suspect" in texts


def test_png(served: Served, invoke: Invoke, tmp_path: Path) -> None:
    assert invoke("status", "--graph", str(tmp_path / "mesh.png")).exit_code == 0
    with Image.open(tmp_path / "mesh.png") as image:
        assert image.size == (960, 640)
        assert len(image.getcolors(1 << 20) or []) > 50


def test_dot(served: Served, invoke: Invoke, tmp_path: Path) -> None:
    assert invoke("status", "--graph", str(tmp_path / "mesh.dot")).exit_code == 0
    text = (tmp_path / "mesh.dot").read_text()
    assert '"a" -- "b-with-a-longer-name" [label="1.25 ms, 500 Mbit/s", len=1.00];' in text


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--graph", "mesh.gif"], "drawn as .svg, .png or .dot"),
        (["--graph", "nowhere/mesh.svg"], "cannot write nowhere/mesh.svg: No such file or directory"),
        (["--graph", "mesh.svg", "--json"], "--graph cannot be combined"),
        (["--experts", "--json"], "--json already lists the holders"),
    ],
)
def test_what_cannot_be_drawn(served: Served, invoke: Invoke, arguments: list[str], words: str) -> None:
    result = invoke("status", *arguments)
    assert result.exit_code == 2
    assert words in result.stderr


def test_no_two_nodes_are_drawn_on_each_other() -> None:
    status = ScriptedService().status()
    for count in (1, 2, 3, 7):
        peers = [status.peers[0]]
        for i in range(1, count):
            other = ScriptedService().status().peers[1]
            other.node = f"node-{i}"
            peers.append(other)
        status.peers = peers
        discs = [shape for shape in graph_shapes(status_graph(status)) if type(shape).__name__ == "Disc"]
        assert len({(round(disc.x), round(disc.y)) for disc in discs}) == count  # type: ignore[union-attr]


def test_experts_in_a_pipe(served: Served, invoke: Invoke) -> None:
    lines = invoke("status", "--experts").stdout.splitlines()
    assert lines[0].startswith("held by  A a 4   B b-with-a-longer-name 3   2-9 number of holders   x missing")
    assert lines[1] == "use      not known until more tokens are generated"
    assert [line.split() for line in lines[3:]] == [["layer", "0", "AABB"], ["layer", "1", "AABx"]]


def test_experts_show_their_use() -> None:
    status = ScriptedService().status()
    status.placement = PlacementStatus(
        rule="exchange", plan_version=1, quiet=True, settled=1, decision_ms_max=0.0, exchanges=[]
    )
    status.placement.use_by_layer = [[240, 110, 40, 10], [100, 100, 200, 0]]
    lines = [str(line) for line in expert_map(Console(width=80), status)]
    assert lines[3:7] == ["layer 0  AABB", "  use    #+-.", "layer 1  AABx", "  use    ++#."]
    assert "quarter gets 55%" in lines[-1] and "a 69%, b-with-a-longer-name 31%" in lines[-1]


def test_experts_held_twice_and_wide_layers() -> None:
    status = ScriptedService().status()
    assert status.coverage is not None
    status.coverage.holders_by_layer = [[[0], [0, 1]] + [[1]] * 30]
    out = io.StringIO()
    console = Console(file=out, force_terminal=True, width=32, color_system=None, highlight=False)
    for line in expert_map(console, status):
        console.print(line)
    text = out.getvalue()
    assert max(map(len, text.splitlines())) <= 32
    assert "layer 0  A2BBBBBB BBBBBBBB" in text
    assert "  +16    BBBBBBBB BBBBBBBB" in text


def test_experts_before_they_are_known() -> None:
    status = ScriptedService().status()
    status.coverage = None
    out = io.StringIO()
    console = Console(file=out)
    for line in expert_map(console, status):
        console.print(line)
    assert out.getvalue() == "the experts are not known yet\n"


@pytest.mark.parametrize(("phase", "note"), [("idle", "models are loaded on request"), ("asleep", "model sleeps")])
def test_every_view_says_why_no_shared_model_is_loaded(served, invoke, monkeypatch, phase, note):
    status = replace(served.service.status(), phase=phase, coverage=None, custody=None, slowdowns=[])
    status.peers = status.peers[:1]
    monkeypatch.setattr(served.service, "status", lambda: status)
    for flags in ((), ("-v",), ("--experts",)):
        assert note in " ".join(invoke("status", *flags).stdout.split())
    assert note in _node(status).text
    assert phase in _one_line(status)
    assert status_graph(status).nodes[status.node]["detail"] == phase
