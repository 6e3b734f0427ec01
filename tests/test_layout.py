"""The package stays easy to survey: small directories, and imports that run one way."""

from pathlib import Path

import grimp
import networkx as nx

import meshmoe

SOURCE_SUFFIXES = {".py", ".c", ".h", ".js"}


def test_no_directory_has_more_than_twenty_source_files():
    root = Path(meshmoe.__file__).parent
    counts = {path: sum(file.suffix in SOURCE_SUFFIXES for file in path.iterdir()) for path in root.glob("**/")}
    assert {path: count for path, count in counts.items() if count > 20} == {}


def test_no_modules_import_each_other_in_a_cycle():
    imports = grimp.build_graph("meshmoe", cache_dir=None)
    graph = nx.DiGraph({module: list(imports.find_modules_directly_imported_by(module)) for module in imports.modules})
    graph.remove_edge("meshmoe", "meshmoe.client")  # imported on first use of meshmoe.connect
    assert [part for part in nx.strongly_connected_components(graph) if len(part) > 1] == []
