"""What a node sees: links as measured here, else as told; boxes alike until measured; no plan that cannot be."""

import zlib
from collections import Counter

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from meshmoe.mesh.gossip.values import Hardware, Link
from meshmoe.mesh.gossip.view import NodeView
from meshmoe.mesh.placement.cost.inputs import UNKNOWN, ModelBytes, OwnUse
from meshmoe.mesh.placement.messages import pack_held, unpack_held
from meshmoe.mesh.placement.router import Router
from meshmoe.mesh.placement.view import planner_view_of
from meshmoe.mesh.speed_classes import rtt_class
from meshmoe.routes.stages import ROW_SHARE
from tests.mesh.placement.views import MODEL, A, B, C, see, view


def in_class_of(value):
    return pytest.approx(value, rel=0.23)


def test_links_and_machines():
    views = [view(A, rate=20), view(B, links=[Link("c", 7000, 0, 5000)]), view(C, demand=[12.0] * 8)]
    sight = see(views, {B: (1e-3, 1e8), C: (2e-3, 1e7)})
    assert sight.whole and sight.plans.keys() == {A, B, C}
    assert sight.graph.edges[A, B] == {"rtt_s": rtt_class(1e-3), "rate_bytes_per_s": in_class_of(1e8)}
    assert sight.graph.edges[B, C] == {"rtt_s": rtt_class(5e-3), "rate_bytes_per_s": in_class_of(1e7)}
    assert [sight.graph.nodes[name]["box"].read_s for name in (A, B, C)] == in_class_of([1 / 20] * 3)
    assert sight.graph.nodes[C]["box"].tokens_per_s == pytest.approx(96 / 6, rel=0.05)
    mesh = sight.mesh(MODEL)
    assert mesh.share[2] == mesh.share.max() and mesh.calls.shape[1:] == (3, 2)


@pytest.mark.parametrize(("far_s", "expected_s"), [(0.8e-3, [0.3e-3] * 3), (5e-3, [0.3e-3, 0.3e-3, 5e-3])])
def test_links_that_differ_only_by_noise_count_as_equal(far_s, expected_s):
    views = [view(A), view(B, links=[Link("c", 7000, 0, 500)]), view(C)]
    graph = see(views, {B: (0.3e-3, 1e8), C: (far_s, 1e8)}).graph
    assert sorted(rtt_s for *_, rtt_s in graph.edges(data="rtt_s")) == list(map(rtt_class, expected_s))


def test_a_gpu_has_a_speed_of_its_own():
    told = {"card_bytes": 4000, "memory_bytes_per_s": 5, "expert_rows_per_s": 1}
    fast = view(A, rate=100)
    views = [replace(fast, info=replace(fast.info, **told)), view(B, rate=20)]
    machine, plain = (see(views, {B: (1e-3, 1e8)}).graph.nodes[name]["box"] for name in (A, B))
    assert (machine.read_s, machine.gpu_bytes, machine.gpu_s) == in_class_of((1 / 5, 4000, 1 / 100))
    assert machine.row_share == pytest.approx(0.1, rel=0.5)
    assert (plain.read_s, plain.gpu_bytes, plain.row_share) == (in_class_of(1 / 20), 0, ROW_SHARE)


def measured(name, rows_per_s, cpu_kind="N100, 4 threads", gpu_name=""):
    one = view(name, rate=8_000_000_000)
    fields = {"expert_rows_per_s": rows_per_s, "cpu_kind": cpu_kind, "hardware": Hardware(gpu_name=gpu_name)}
    return replace(one, info=replace(one.info, capacity_bytes=1 << 34, **fields))


def mesh_of_two(*views):
    model = ModelBytes(np.full((12, 128), 3_000_000), 12_000_000, 4096, 8)
    return planner_view_of(A, model, {one.node: one for one in views}, {B: (1e-4, 1e8)}.get, OwnUse()).mesh(model)


@given(st.integers(8000, 12000), st.integers(8000, 12000))
@example(8579, 10420)
@example(11689, 8579)
def test_identical_machines_divide_a_long_prompts_layers_equally_whatever_they_have_measured(here, there):
    mesh = mesh_of_two(measured(A, here), measured(B, there))
    routes = Router(A, range(12)).update(mesh, np.ones((2, 12, 128), bool), ())
    assert Counter(routes.prefill.nodes) == {A: 6, B: 6}
    assert mesh.prefill.expert_s.tolist() == in_class_of([1 / max(here, there)] * 2)


@pytest.mark.parametrize(
    ("here", "there"),
    [
        (measured(A, 8000), measured(B, 13000, "N305, 4 threads")),
        (measured(A, 8000, ""), measured(B, 13000, "")),
        (measured(A, 8000), measured(B, 13000, gpu_name="RTX 3060")),
        (measured(A, 8000, gpu_name="RTX 3050"), measured(B, 13000)),
        (measured(A, 8000), measured(B, 17000)),
    ],
    ids=["another CPU", "unknown CPUs", "a GPU there", "a GPU here", "throttled"],
)
def test_machines_that_differ_keep_their_own_prefill_speeds(here, there):
    expected_s = [1 / one.info.expert_rows_per_s for one in (here, there)]
    assert mesh_of_two(here, there).prefill.expert_s.tolist() == in_class_of(expected_s)


@pytest.mark.parametrize(("there", "planned"), [(10e9, [10e9, 10e9]), (17e9, [8e9, 17e9])], ids=["noise", "throttled"])
def test_identical_machines_share_their_best_decode_speed(there, planned):
    peer = measured(B, 8000)
    mesh = mesh_of_two(measured(A, 8000), replace(peer, info=replace(peer.info, read_bytes_per_s=int(there))))
    assert (mesh.model.mean_expert_bytes / mesh.expert_s).tolist() == in_class_of(planned)


@pytest.mark.parametrize("there", [0, 6e11, 9e11], ids=["unmeasured", "slower", "faster"])
def test_identical_gpus_share_their_class_even_before_both_have_measured(there):
    def gpu(name, bytes_per_s):
        one = measured(name, int(bytes_per_s / 1e5), cpu_kind=name, gpu_name="RTX 4090")
        return replace(one, info=replace(one.info, card_bytes=1 << 34, read_bytes_per_s=int(bytes_per_s)))

    sight = see([gpu(A, 8e11), gpu(B, there)], {B: (1e-4, 1e8)})
    assert sight.graph.nodes[A]["box"] == sight.graph.nodes[B]["box"]
    assert not sight.unmeasured


def test_all_nodes_see_the_machines_in_the_same_order():
    assert list(see([view(C), view(A), view(B)], {}).graph) == [A, B, C]


def test_who_leaves_is_not_planned_for_and_who_is_unknown_is_waited_for():
    sight = see([view(A), view(B, state="leaving"), view(C)], {B: (1e-3, 1e8)})
    assert set(sight.graph) == {A, C} and not sight.whole
    assert sight.graph.edges[A, C]["rtt_s"] == rtt_class(UNKNOWN[0])
    assert not see([view(A), NodeView(B, 1)], {B: (1e-3, 1e8)}).whole


def test_holdings_travel_in_a_few_bytes():
    held = np.zeros((3, 8), bool)
    held[1:] = True
    assert (unpack_held(pack_held(held), MODEL) == held).all()
    large = ModelBytes(np.full((48, 512), 1), 1, 1, 1)
    run = np.repeat(np.arange(48) < 20, 512).reshape(48, 512)
    assert len(pack_held(run)) < 50 and (unpack_held(pack_held(run), large) == run).all()


@pytest.mark.parametrize(
    "data", [b"", b"x", zlib.compress(b"\xff" * 9), zlib.compress(bytes(1 << 24)), zlib.compress(b"")]
)
def test_what_is_no_plan_is_refused(data):
    with pytest.raises(ValueError, match="plan"):
        unpack_held(data, MODEL)
