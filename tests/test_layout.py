"""The package stays easy to survey: small directories, and imports that run one way."""

import ast
import re
from pathlib import Path

import grimp
import networkx as nx
import pytest

import meshmoe

SOURCE_SUFFIXES = {".py", ".c", ".h", ".js"}


TESTS = Path(__file__).parent


@pytest.mark.parametrize("root", [Path(meshmoe.__file__).parent, TESTS], ids=["source", "tests"])
def test_no_directory_has_more_than_twenty_source_files(root):
    counts = {path: sum(file.suffix in SOURCE_SUFFIXES for file in path.iterdir()) for path in root.glob("**/")}
    assert {path: count for path, count in counts.items() if count > 20} == {}


def test_no_file_imports_a_test_file():
    test_files = {".".join(path.relative_to(TESTS.parent).with_suffix("").parts) for path in TESTS.rglob("test_*.py")}
    for path in TESTS.rglob("*.py"):
        source = path.read_bytes()
        if not re.search(rb"\btest_", source.replace(b"def test_", b"")):  # Parsing every file takes seconds.
            continue
        for node in ast.parse(source).body:
            if isinstance(node, ast.ImportFrom):
                imported = {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}
                assert not imported & test_files, f"{path}: move what it needs into a helper module"


def test_every_lazy_module_is_imported_at_the_top_of_its_file():
    """Python ignores any other name, so a module that was renamed would silently slow down every start."""
    sources = [path.read_bytes() for path in Path(meshmoe.__file__).parent.rglob("*.py")]
    bodies = [ast.parse(source).body for source in sources if b"\n__lazy_modules__ = " in source]
    assert bodies
    for body in bodies:
        lazy = ast.literal_eval(next(node for node in body if isinstance(node, ast.Assign)).value)
        imported = {node.module for node in body if isinstance(node, ast.ImportFrom)}
        imported |= {alias.name for node in body if isinstance(node, ast.Import) for alias in node.names}
        assert set(lazy) <= imported


def test_no_modules_import_each_other_in_a_cycle():
    imports = grimp.build_graph("meshmoe", cache_dir=None)
    graph = nx.DiGraph({module: list(imports.find_modules_directly_imported_by(module)) for module in imports.modules})
    graph.remove_edge("meshmoe", "meshmoe.client")  # imported on first use of meshmoe.connect
    assert [part for part in nx.strongly_connected_components(graph) if len(part) > 1] == []
