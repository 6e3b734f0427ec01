"""Topology files: what is shipped is valid, what is wrong is one clear line."""

from pathlib import Path

import pytest

from meshmoe.core.config import LinkShape
from meshmoe.core.errors import ConfigError
from meshmoe.planning.topology import LINK_PRESETS, LinkEntry, LinkTable, TopologyNode, links_of, parse_topology

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("path", sorted((ROOT / "topology").glob("*.toml")), ids=lambda p: p.name)
def test_shipped_topologies_are_valid(path):
    topology = parse_topology(path.read_text(), str(path))
    assert topology.name == path.stem
    assert topology.description
    for node in topology.nodes.values():
        if node.profile is not None:
            assert (ROOT / "nodes" / f"{node.profile}.toml").exists()


def test_links_override_the_default():
    topology = parse_topology((ROOT / "topology/two-sites.toml").read_text(), "two-sites.toml")
    links = topology.links_of("north-1")
    assert links["north-2"].rtt_s == pytest.approx(0.3e-3)
    assert links["south-1"].rtt_s == pytest.approx(20e-3)
    assert len(topology.links) == 10


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[nodes]", "lab.toml: a topology needs at least one node"),
        ("", "lab.toml: a topology needs at least one node"),
        ('[nodes.a]\ncolour = "red"', "lab.toml: unknown key 'colour' in nodes"),
        ("[nodes.A]", "lab.toml: node name 'A' is not usable"),
        ('[nodes.a]\n[[links]]\nbetween=["a","b"]\npreset="lan"', "lab.toml: link between a and b: no node 'b'"),
        ('[nodes.a]\n[nodes.b]\n[default_link]\npreset="tin can"', "lab.toml: link preset 'tin can' is not known"),
        ('[nodes.a]\n[nodes.b]\n[default_link]\nrtt="1ms"', "lab.toml: a link needs a preset, or both rtt and rate"),
        ('[nodes.a]\n[nodes.b]\n[default_link]\npreset="lan"\nloss="100%"', "lab.toml: loss '100%' is out of range"),
    ],
)
def test_bad_topology_is_one_clear_line(text, message):
    with pytest.raises(ConfigError) as caught:
        parse_topology(text, "lab.toml")
    assert str(caught.value).startswith(message)


TYPED = """[nodes.a]
profile = "pi5-8gb"
threads = 2
[nodes.b]
[default_link]
preset = "wan"
loss = "1%"
"""


@pytest.mark.parametrize(
    ("clean", "typed"),
    [
        ('"wan"', '"WAN"'),
        ('"wan"', '"wan "'),
        ("threads = 2", 'threads = "2"'),
        ("threads = 2", 'threads = " 2 "'),
        ('"wan"', "\u201cwan\u201d"),
        (" = ", "\u00a0=\u00a0"),
    ],
)
def test_what_people_type_is_read_as_what_they_mean(clean, typed):
    assert clean in TYPED
    topology = parse_topology(TYPED.replace(clean, typed), "lab.toml")
    assert topology.nodes["a"] == TopologyNode(profile="pi5-8gb", threads=2)
    assert topology.links["a", "b"] == LinkShape(rtt_s=0.02, rate_bytes_per_s=6.25e6, jitter_s=0.0, loss=0.01)


def test_the_error_for_a_bare_number_names_its_unit():
    with pytest.raises(ConfigError, match=r"lab\.toml: '0\.01' is not a share: write it like 40%"):
        parse_topology(TYPED.replace('"1%"', "0.01"), "lab.toml")


def test_a_topology_file_is_a_graph():
    text = '[default_link]\npreset = "wifi"\n[nodes.a]\ncapacity = "70%"\n[nodes.b]\ncapacity = "50%"\n'
    graph = links_of(parse_topology(text, "two.toml"))
    assert graph.edges["a", "b"]["rtt_s"] == pytest.approx(6e-3), "a round trip, and the mean of both jitters"


def test_nodes_that_give_their_ram_are_on_a_lan_unless_they_name_a_link():
    topology = parse_topology('[nodes.a]\nram = "8GB"\n[nodes.b]\nmemory = "8GB"\n[nodes.c]\nlink = "wifi"', "a.toml")
    assert topology.nodes["a"] == topology.nodes["b"]
    assert topology.links_of("a") == {"b": LINK_PRESETS["lan"], "c": LINK_PRESETS["wifi"]}


@pytest.mark.parametrize("key", ["description", "cores", "betwen", "rtt", "rma", "nodes", "presets"])
@pytest.mark.parametrize(
    ("text", "place", "table"),
    [
        ('[nodes.pc]\nram = "8GB"\n', " in nodes.pc", TopologyNode),
        ('[nodes.pc]\nram = "8GB"\n[default_link]\n', " in default_link", LinkTable),
        ('[[links]]\nbetween = ["a", "b"]\n', " in links[0]", LinkEntry),
    ],
)
def test_an_error_suggests_only_keys_of_the_same_table(text, place, table, key):
    if key in table.__struct_fields__:
        key += "x"
    with pytest.raises(ConfigError) as raised:
        parse_topology(f'{text}{key} = "1"', "lab.toml")
    start, _, hint = str(raised.value).partition(f"{place}: ")
    assert start == f"lab.toml: unknown key {key!r}"
    suggested = hint.removeprefix("known keys: ").removeprefix("did you mean ").strip("'?").split(", ")
    assert set(suggested) <= set(table.__struct_fields__)
