"""Released objects behave as they did, where comparing names cannot show that."""

import copy
import dataclasses
import pickle
from contextlib import asynccontextmanager, nullcontext
from functools import partial, wraps
from types import SimpleNamespace
from typing import Protocol
from unittest import mock

import pytest
import torch
import trio
from meshmoe.node.local.interface import ServedModel
from meshmoe.node.mesh_model import MeshModel, PinnedModel, RequestGate

from meshmoe.core.errors import NotReadyError
from meshmoe.core.ids import NodeId
from meshmoe.engine.generation import SamplingParams
from meshmoe.engine.kvcache.remote import Context
from meshmoe.engine.remote_interface import LayerOutput, PassRows, StepRows
from meshmoe.engine.sampling.sampler import Sampler
from meshmoe.engine.scheduler.drafter import Drafter
from meshmoe.engine.scheduler.request import Request
from meshmoe.engine.scheduler.scheduler import Step
from meshmoe.engine.scheduler.transfer_state import Phase, TransferState
from meshmoe.engine.speculative import DraftLengths, DraftSequence, parse_draft_mode
from meshmoe.node.local.loading import LocalModel
from meshmoe.node.local.registry import Host, ModelRegistry, Selection
from meshmoe.node.node import Joining, Node
from meshmoe.node.settings import NodeSettings
from meshmoe.node.switch.driver import SwitchDriver
from meshmoe.placement.cost.inputs import MeshCosts
from meshmoe.placement.cost.token_time import Times


@pytest.fixture
def settings(tmp_path):
    paths = {name: tmp_path / name for name in ("socket_path", "state_dir", "cache_dir")}
    return NodeSettings(node=NodeId("a"), weights="8bit", served_model_names=("alias",), **paths)


def in_trio(test):
    return wraps(test)(lambda **fixtures: trio.run(partial(test, **fixtures)))


def fake_worker():
    @asynccontextmanager
    async def generate(request):
        yield [request]

    model = SimpleNamespace(tokenizer="tokenizer", vocabulary_size=1000, context_length=4096, sampling={"top_k": 5})
    engine = SimpleNamespace(model=model, backend=SimpleNamespace(tokens_max=2048))
    return SimpleNamespace(engine=engine, serving=SimpleNamespace(vision="vision", generate=generate))


@pytest.mark.parametrize("name", ["network", "model_source", "unit_server", "worker", "generation", "model_name"])
def test_a_nodes_attributes_can_be_assigned_and_patched(settings, name):
    node, other = Node(settings), Node(settings)
    before = getattr(node, name)
    with mock.patch.object(node, name, "patched"):
        assert getattr(node, name) == "patched" != getattr(other, name)
    assert getattr(node, name) == before
    setattr(node, name, "assigned")
    assert getattr(node, name) == "assigned"


def test_a_node_uses_assigned_parts_until_it_has_its_own(settings):
    node = Node(settings)
    node.network, node.worker, node.model_source = "assigned", fake_worker(), SimpleNamespace(name="tiny")
    assert (node.model_name, node.context_tokens, node.tokenizer) == ("tiny", 2048, "tokenizer")
    node._enter(Joining("own", None, None))
    assert node.network == "own"
    node._enter(None)
    assert node.network is None


@in_trio
async def test_a_local_model_has_plain_attributes_that_outlast_it():
    worker = fake_worker()
    model = LocalModel(name="tiny", engine=worker.engine, serving=worker.serving)
    model.model_name, model.context_tokens = "renamed", 300
    async with model.generate("request") as events:
        assert events == ["request"]
    model.close()
    model.close()
    assert (model.vocabulary_size, model.context_tokens, model.sampling) == (1000, 300, {"top_k": 5})
    with pytest.raises(NotReadyError, match="renamed has been unloaded"):
        model.require_ready()


@in_trio
async def test_a_program_may_extend_and_implement_the_protocols_of_a_model_and_its_host():
    class Both(ServedModel, Host, Protocol):
        pass

    class Mine(Both):
        def __init__(self):
            self.model_name, self.fingerprint, self.tokenizer = "mine", "v1", "tokenizer"

        def pinned(self):
            return nullcontext(self)

    mine = Mine()
    async with ModelRegistry(mine, mine).use(Selection("mine")) as model:
        model.require_ready()
        assert (model, model.fingerprint, model.vision) == (mine, "v1", None)


@pytest.mark.parametrize(
    ("cls", "count", "added"),
    [
        (Context, 3, "followers"),
        (StepRows, 5, "may_relay"),
        (LayerOutput, 2, "logits"),
        (Step, 4, "ahead"),
        (Times, 3, "groups"),
    ],
)
def test_a_named_tuple_that_gained_a_field_has_its_released_length(cls, count, added):
    released = list(range(count))
    value = cls(*released, **{added: "new"})
    assert ([*value], len(value), value[-1], list(value._asdict().values())) == (released, count, count - 1, released)
    assert cls(*value) == cls._make(released) != value
    changed = copy.deepcopy(value._replace(**{cls._fields[0]: "first"}))
    assert (*changed, getattr(changed, added)) == ("first", *released[1:], "new")


def test_the_type_that_replaced_a_named_tuple_unpacks_like_it_but_never_loses_its_new_field():
    rows = PassRows([], [5], True, [0], 1, may_relay=False)
    assert isinstance(rows, StepRows)
    assert [*rows] == [[], [5], True, [0], 1]
    assert rows == StepRows([], [5], True, [0], 1, False) == pickle.loads(pickle.dumps(StepRows(*rows, False)))
    assert dataclasses.replace(StepRows(*rows, False), size=2).may_relay is False
    with pytest.raises(TypeError, match="may_relay"):
        PassRows(*rows)


@pytest.mark.parametrize("base", [object, DraftSequence])
@pytest.mark.parametrize("mode", ["3", "auto"])
def test_a_drafter_that_implements_only_guess_drafts(base, mode):
    class Counting(base):
        def guess(self, ids, choose, count):
            return [choose(torch.eye(16)[ids[-1] + 1 + at], []) for at in range(count)]

    lengths = DraftLengths()
    backend = SimpleNamespace(draft_model=None, mtp=SimpleNamespace(sequence=Counting), draft_lengths=lengths)
    drafter = Drafter(backend, parse_draft_mode(mode), Sampler(SamplingParams(temperature=0.0), ()))
    assert [one.token for one in drafter.extend([1, 2], (), 3, lengths)] == [3, 4, 5]
    assert [one.token for one in drafter.extend([1, 2, 3, 9], (), 2, lengths)] == [10, 11]


@in_trio
async def test_a_mesh_model_follows_its_attributes_and_a_pinned_one_does_not(settings):
    class Mine(MeshModel):
        def __init__(self):
            self.settings, self.started_s = settings, 1
            self.model_source, self.worker = SimpleNamespace(name="tiny"), fake_worker()

    node, gate = Mine(), RequestGate()
    pinned = PinnedModel(node, gate, lambda: None)
    for model in (node, pinned):
        assert isinstance(model, MeshModel)
        assert (model.model_name, model.model_aliases, model.vision) == ("tiny", ("alias",), "vision")
        assert model.fingerprint.endswith("-8bit")
    async with pinned.generate("request"):
        assert gate.requests == {pinned}
    node.model_source, node.worker = SimpleNamespace(name="next"), fake_worker()
    assert (node.model_name, pinned.model_name) == ("next", "tiny")
    with pytest.raises(NotReadyError, match="switching"):
        pinned.require_ready()


@in_trio
async def test_a_switch_driver_works_without_a_node(settings):
    driver, network = SwitchDriver(settings, lambda: None), mock.Mock()
    network.gossip.view.nodes, network.gossip.changes = {}, trio.Event()
    source, gate = SimpleNamespace(manifest=SimpleNamespace(model_digest="a" * 40)), driver.gate
    driver.worker = "worker"
    async with trio.open_nursery() as nursery:
        nursery.start_soon(driver.follow, network)
        nursery.start_soon(driver.serve, network, None, source)
        nursery.cancel_scope.cancel()
    driver.forget_ledger()
    network.gossip.publish.assert_called_once()
    assert (driver.worker, driver._host.model_source) == ("worker", source)
    driver.end_run()
    assert (driver.worker, driver.gate) == (None, gate)


def test_assigning_a_requests_transfer_attributes_changes_its_phase():
    request = Request.__new__(Request)
    request.transfer = TransferState()

    def seen():
        return request.transfer.phase, request.gathering, request.gathered, request.moving

    request.gathering = "wanted"
    assert seen() == (Phase.FETCHING, "wanted", None, False)
    request.gathered, request.gathering = "found", None
    assert seen() == (Phase.FETCHED, None, "found", False)
    request.gathered = None
    assert seen() == (Phase.NEW, None, None, False)
    request.context, request.moving = "blocks", True
    assert seen() == (Phase.MOVING, None, None, True)
    request.moving = False
    assert seen() == (Phase.RUNNING, None, None, False)


def test_a_parameter_without_effect_is_accepted_by_position_and_by_name():
    costs = MeshCosts(*range(17), "stall", "storing")
    assert (costs.demand, costs.stall_s, costs.storing) == (16, None, "storing")
    assert dataclasses.replace(costs, stall_s="stall").storing == "storing"


def test_a_backends_released_route_attributes_are_those_of_its_table():
    from meshmoe.engine.routes import RouteTable

    from meshmoe.engine.backends.base import Backend

    with mock.patch.object(Backend, "__abstractmethods__", frozenset()):
        backend = Backend(None, None, None, None, None)
    spare = ((("b", 0, 2),),)
    backend.link_s = 0.5
    backend.route_offers = {spare: "spare", None: "usual"}
    assert backend.routes == RouteTable(link_s=0.5, offers={(): "usual", spare: "spare"})
    assert list(backend.route_offers.items()) == [(None, "usual"), (spare, "spare")]
