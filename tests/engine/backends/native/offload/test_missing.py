"""Remote expert calls stay on the GPUs at both ends, and have the CPU's bits whatever happens during the wait."""

from __future__ import annotations

import random
from contextlib import ExitStack, closing
from itertools import count
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from meshmoe.core.errors import ExpertUnavailableError
from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.offload import missing
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import Row
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.remote_interface import PipelineError
from meshmoe.lab.bench.gpu.measure import GPU_FAMILIES, _Alone, equal_shares, fill
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.library import ThreadPool
from tests.emulated_gpu.device import EmulatedGpu
from tests.engine.backends.gpu.gpu_loading import loaded
from tests.engine.backends.gpu.gpu_offload import RestlessPolicy
from tests.engine.support import pool_of
from tests.sharing.remote.kv.support import long_model
from tests.variants import slow_except

STEPS = [1] * 5


class Node:
    """A backend with some experts, which calls ``peer`` for the others. ``waiting`` runs before each reply."""

    def __init__(self, stack, model, pool, gpu=None, share=2.0):
        self.pool = pool
        self.gpu = gpu
        self.peer = None
        self.calls = 0
        self.waiting = lambda: None
        self._stack = stack
        if gpu is None:
            self.residents = ResidentExperts(model.native, pool)
        else:
            shares = equal_shares(model.native, int(share * pool.used_bytes), gpu)
            self.residents = stack.enter_context(closing(GpuResidentExperts(model.native, pool, shares)))
            while fill(self.residents):
                pass
        threads = stack.enter_context(ThreadPool(1))
        self.backend = NativeBackend(self.residents, SimpleNamespace(compute=self._compute), 64 << 20, threads)

    @property
    def cpu_pairs(self):
        return self.residents.gpus[0].gpu.measures.cpu_pairs

    def _compute(self, call):
        self.calls += 1
        self.waiting()
        weights = self.peer.pool.take(ExpertId(call.layer, expert) for expert in call.rows)
        outputs = self.peer.backend.serve(call.layer, weights, list(call.rows.values()), call.hidden)
        return dict(zip(call.rows, outputs.split([len(rows) for rows in call.rows.values()]), strict=True))

    def passes(self, counts, seed=0):
        """Yield the outputs of one sequence's passes, which have so many rows."""
        rng = random.Random(seed)
        job = _Alone()
        job.may_call = True
        job.ask = lambda compute, call: SimpleNamespace(wait=lambda: compute(call), abandon=lambda: None)
        batch = self._stack.enter_context(closing(self.backend.batch(job)))
        sequence = self.backend.sequence()
        for rows in counts:
            tokens = [rng.randrange(3, 250) for _ in range(rows)]
            step = [Row(sequence, one, GenerationStats(), rows == 1, at == rows - 1) for at, one in enumerate(tokens)]
            yield torch.cat([batch.forward(step).ravel(), batch.outcome().ravel()])


class Mesh:
    """Builds nodes that serve one model."""

    def __init__(self, stack, model, pool, path):
        self.model = model
        self._stack = stack
        self._checkpoint = Checkpoint.open(path)
        self._whole = Node(stack, model, pool)

    def pair(self, share=2.0, seed=1):
        """Return two nodes with GPUs, and with every other expert each."""
        nodes = []
        for first in (0, 1):
            gpu = EmulatedGpu(1 << 30)
            gpu.offer_graphs()
            gpu.delay(seed)
            pool = pool_of(self._checkpoint, self.model, self.model.experts[first::2])
            nodes.append(Node(self._stack, self.model, pool, gpu, share))
        nodes[0].peer, nodes[1].peer = reversed(nodes)
        return nodes

    def differences(self, outputs, counts, seed=0):
        pairs = zip(outputs, self._whole.passes(counts, seed), strict=False)
        return [at for at, pair in enumerate(pairs) if not torch.equal(*pair)]


@pytest.fixture
def stack():
    with ExitStack() as found:
        yield found


@pytest.fixture(scope="module")
def qwen(tmp_path_factory):
    path = tmp_path_factory.mktemp("qwen")
    return *loaded("qwen3_moe", path, dtype=torch.float32), path


@pytest.fixture
def mesh(stack, qwen):
    return Mesh(stack, *qwen)


def _costs(node):
    gpu = node.gpu
    waits = gpu.count("waits") + gpu.count("event_waits")
    return np.array([node.calls, waits, gpu.count("launches") - gpu.count("replayed"), gpu.count("copies")])


def test_a_remote_layer_takes_one_wait_and_two_launches(mesh):
    caller, holder = mesh.pair()
    counts = [40, *STEPS * 2]
    outputs = []
    costs = []
    for output in caller.passes(counts):
        outputs.append(output)
        costs.append([_costs(caller), _costs(holder)])
    assert mesh.differences(outputs, counts) == []
    (calls, waits, launches, copies), (_, served_waits, _, served_copies) = np.subtract(costs[-1], costs[-5])
    assert calls > 4
    assert waits == 4 * (len(mesh.model.layers) + 1)
    assert launches == 2 * calls + 4 * 2
    assert served_waits == calls
    assert copies == served_copies == 0
    assert caller.cpu_pairs == holder.cpu_pairs == 0


@pytest.mark.slow
def test_a_long_prompt_stays_on_both_gpus_and_moves_in_pieces(stack, tmp_path, monkeypatch):
    """Each layer's remote outputs exceed the staging buffers."""
    monkeypatch.setattr(missing, "_PARTS_MAX", 1)
    changes = {"hidden_size": 1024, "num_hidden_layers": 1, "num_experts": 32, "num_experts_per_tok": 32}
    path = long_model("qwen3_moe", tmp_path, **changes)
    model = load_model(Checkpoint.open(path), torch.float32)
    mesh = Mesh(stack, model, pool_of(Checkpoint.open(path), model, model.experts), path)
    caller, holder = mesh.pair()
    caller.waiting = lambda: waits.append(_costs(holder)[1])
    waits = []
    assert mesh.differences(caller.passes([270, 270]), [270, 270]) == []
    assert _costs(holder)[1] - waits[-1] == 2
    assert caller.cpu_pairs == holder.cpu_pairs == 0


@pytest.mark.parametrize("rows", [1, 2, 30])
def test_a_large_call_goes_out_in_parts_that_share_at_most_a_row(rows, mesh, monkeypatch):
    monkeypatch.setattr(missing, "_PART_BYTES_MIN", 1)
    caller, _ = mesh.pair()
    calls = []
    compute = caller.backend.remote.compute
    caller.backend.remote.compute = lambda call: calls.append(call) or compute(call)
    assert mesh.differences(list(caller.passes([rows])), [rows]) == []
    first = [call for call in calls if call.layer == calls[0].layer]
    assert len(first) == min(4, sum(len(own) for call in first for own in call.rows.values()))
    assert sum(len(call.hidden) for call in first) < rows + len(first)


@pytest.mark.parametrize("family", slow_except(GPU_FAMILIES, "qwen3_moe"))
def test_other_passes_and_calls_use_the_gpu_during_the_wait(family, stack, tmp_path):
    """The other pass pauses too, and the peer's own passes call this node."""
    mesh = Mesh(stack, *loaded(family, tmp_path, dtype=torch.float32), tmp_path)
    caller, holder = mesh.pair()
    counts = [12, *STEPS]
    others = {1: caller.passes([3, *STEPS], 1), 2: holder.passes([3, *STEPS], 2)}
    outputs = {1: [], 2: []}
    turns = count()

    def interrupt():
        caller.waiting = lambda: None
        for seed, passes in others.items() if next(turns) % 2 else ():
            if (output := next(passes, None)) is not None:
                outputs[seed].append(output)
        caller.waiting = interrupt

    caller.waiting = interrupt
    assert mesh.differences(list(caller.passes(counts)), counts) == []
    for seed, found in outputs.items():
        assert len(found) > 1
        assert mesh.differences(found, [3, *STEPS], seed) == []
    assert caller.cpu_pairs == holder.cpu_pairs == 0


@pytest.mark.parametrize("seed", slow_except(range(1, 9), 1))
def test_experts_buffers_and_layers_come_and_go_during_the_wait(seed, mesh):
    rng = random.Random(seed)
    caller, holder = mesh.pair(0.5, seed)
    layers = caller.residents.gpus[0]
    for node in (caller, holder):
        node.residents.policy = RestlessPolicy(*node.residents.addresses.shape, seed)
        node.residents.gpus[0].gpu.measures.send_s = 1e-15
    own = caller.pool.weights()

    def disturb():
        event = rng.randrange(12)
        if event == 0:
            layers.gpu.free_buffers()
        elif event == 1:
            layers.trunk.unload(rng.choice(layers.layers))
        elif event == 2:
            expert = rng.choice(list(own))
            caller.pool.evict(expert)
            caller.residents.refresh()
            caller.pool.add(expert, own[expert])
        elif event < 6:
            layers.experts.follow(caller.residents.policy)

    caller.waiting = disturb
    counts = [20, *(rng.choice([1, 1, 1, 18]) for _ in range(12))]
    assert mesh.differences(list(caller.passes(counts)), counts) == []
    assert caller.cpu_pairs > 0 and holder.cpu_pairs > 0


def test_a_failed_call_falls_back_to_experts_that_have_arrived_meanwhile(mesh):
    caller, holder = mesh.pair()

    def experts(_peers, layer, meanwhile):
        meanwhile()
        for expert, weights in holder.pool.weights().items():
            if expert.layer == layer and expert.index % 4 == 1 and expert not in caller.pool:
                caller.pool.add(expert, weights)
        caller.residents.refresh()
        return False

    caller.backend.direct = SimpleNamespace(experts=experts)
    assert mesh.differences(list(caller.passes([8, 1])), [8, 1]) == []
    assert caller.cpu_pairs > 0


def test_a_pass_that_fails_during_the_wait_frees_its_buffers(mesh):
    caller, _ = mesh.pair()

    def fail():
        raise ExpertUnavailableError("nobody has it")

    sizes = set()
    caller.waiting = fail
    for _ in range(3):
        with pytest.raises(ExpertUnavailableError):
            next(caller.passes([4]))
        sizes.add(caller.residents.gpus[0].gpu.working_bytes)
    assert len(sizes) == 1
    caller.waiting = lambda: None
    assert mesh.differences(list(caller.passes([4, 1])), [4, 1]) == []


@pytest.mark.parametrize("is_noticed", [False, True])
def test_a_gpu_that_fails_during_the_wait_fails_only_that_pass(is_noticed, mesh):
    caller, holder = mesh.pair()

    def fail():
        caller.waiting = lambda: None
        caller.gpu.fail()
        if is_noticed:
            assert mesh.differences(list(holder.passes([4])), [4]) == []

    caller.waiting = fail
    with pytest.raises(PipelineError) as raised:
        next(caller.passes([4]))
    assert raised.value.forgotten and caller.backend.gpu is None
    assert mesh.differences(list(caller.passes([4, 1])), [4, 1]) == []
