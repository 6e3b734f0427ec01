"""The docs give the sizes of full-size replicas, and the glibc that the dependencies need."""

import re
from bisect import bisect_left
from dataclasses import replace
from importlib import metadata
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
from packaging.requirements import Requirement

from meshmoe.library.choosing import outline_of, read_outline
from meshmoe.library.mesh_fit import machine_fit
from meshmoe.library.needs import needs_of
from meshmoe.library.recommended import RECOMMENDED, recommended_model
from meshmoe.memory.division import divide_memory, expert_memory_bytes, missing_bytes
from meshmoe.memory.needs import MemoryOffer
from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, Machine
from meshmoe.mesh.placement.cost.paging import paged_shares
from meshmoe.mesh.placement.cost.token_time import token_times
from tests.mesh.placement.meshes import agreed_on
from tests.replicas.models import REPLICAS
from tests.replicas.outlines import encode_outlines, full_size

pytestmark = pytest.mark.replicas

DOCS = Path(__file__).parents[2] / "docs"
GB = 10**9
GIB = 2**30
SYSTEM_GIB = 4
"""The memory that a recommendation leaves to the operating system and other programs."""


def recommended():
    """Return the rows of the tables of recommended models, by the model's name."""
    page = (DOCS / "models.md").read_text(encoding="utf-8")
    section = page.split("## Choosing a model\n")[1].split("\n## ")[0]
    rows = {}
    for table in re.findall(r"(?:^\|.*\n)+", section, re.MULTILINE):
        head, _, *body = ([cell.strip(" `") for cell in line.split("|")] for line in table.splitlines())
        for cells in body:
            row = dict(zip(head, cells, strict=True))
            rows[row["model"]] = row
    return rows


def fit_in(free_gib, needs):
    return machine_fit(needs, MemoryOffer(int(free_gib * GIB), maps_trunk=True))


def test_every_recommended_model_has_a_replica():
    assert recommended().keys() == {replica.name for replica in REPLICAS.values()}
    documented = {(row["name"], row["model"], row["download"]) for row in recommended().values()}
    assert documented == {(model.name, model.hub_name, model.download) for model in RECOMMENDED}


@pytest.mark.parametrize("key", REPLICAS)
def test_the_documented_sizes_are_true(key, tmp_path):
    replica = REPLICAS[key]
    checkpoint = full_size(replica, tmp_path)
    needs = needs_of(checkpoint)
    derived = {
        "download": sum(file.stat().st_size for file in tmp_path.rglob("*.gguf")) / GB,
        "trunk": checkpoint.trunk_bytes / GIB,
        "free memory": bisect_left(range(4000), True, key=lambda tenths: fit_in(tenths / 10, needs).fits) / 10,
    }
    row = recommended()[replica.name]
    assert {column: float(row[column].split()[0]) for column in derived} == pytest.approx(derived, abs=0.07)
    stored = encode_outlines({key: outline_of(recommended_model(row["name"]))})
    assert stored == encode_outlines({key: read_outline(checkpoint)}), "run `python -m tests.replicas.outlines`"
    total_gib = 8 if row["total memory"] == "any" else int(row["total memory"].split()[0])
    fit = fit_in(total_gib - SYSTEM_GIB, needs)
    assert fit.fits
    assert row["context"] == f"{fit.context_tokens // 1024}k"


@pytest.mark.parametrize("name", ["gemma4:26b", "inkling-2-mini"])
def test_two_machines_with_16_gb_give_a_coding_agent_its_context(name):
    needs = outline_of(recommended_model(name)).needs
    division = divide_memory(needs, [MemoryOffer((16 - SYSTEM_GIB) * GIB, maps_trunk=True)] * 2)
    assert division.context_tokens >= 64 * 1024
    assert missing_bytes([node.expert_bytes for node in division.nodes], needs) == 0


@pytest.mark.parametrize("name", ["gemma4:26b", "inkling-2-mini"])
@pytest.mark.parametrize("first_bytes_per_s", [20e9, 60e9])
def test_the_routes_of_those_machines_stay_within_their_memory(name, first_bytes_per_s):
    outline = outline_of(recommended_model(name))
    model = outline.sizes
    offer = MemoryOffer((16 - SYSTEM_GIB) * GIB, maps_trunk=True)
    machine = Machine(expert_memory_bytes(offer, outline.needs), 1 / 20e9, 1 / 1e9, offer=offer)
    graph = nx.Graph([("a", "b", {"rtt_s": 0.3e-3, "rate_bytes_per_s": 125e6})])
    first = replace(machine, read_s=1 / first_bytes_per_s, stores_model=True)
    nx.set_node_attributes(graph, {"a": first, "b": machine}, MACHINE_KEY)
    held = agreed_on(graph, model).held()
    mesh = mesh_of(model, graph)
    times = token_times(mesh, held)
    assert not paged_shares(mesh, held).any()
    for route in times.at:
        assert (np.bincount(route) <= mesh.layer_limits).all()
        assert held[route, range(len(route))].mean() > 0.95


def dependencies(name):
    """Yield an installed package, and all that it needs."""
    yield name
    for requirement in map(Requirement, metadata.requires(name) or ()):
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
            yield from dependencies(requirement.name)


def oldest_glibc(name):
    """Return the minor version of glibc that an installed wheel needs, or 0 if it runs on 2.17."""
    tags = metadata.distribution(name).read_text("WHEEL") or ""
    return min(map(int, re.findall(r"manylinux_2_(\d+)", tags)), default=0)


def test_the_documented_glibc_is_that_of_the_dependencies():
    # PyNaCl also has a wheel for glibc 2.17, which pip takes only on an older system.
    needed = max(map(oldest_glibc, set(dependencies("meshmoe")) - {"pynacl"}))
    assert f"glibc 2.{needed} or newer" in (DOCS / "install.md").read_text(encoding="utf-8")
