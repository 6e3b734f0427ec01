"""For every recommended model, ``plan``, a switch's check and a start count the same memory and promise a context."""

import re
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple
from unittest import mock

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.core.config import Capacity, Profile
from meshmoe.core.errors import CapacityError, ConfigError
from meshmoe.core.system import Memory, system
from meshmoe.engine.backends.native.gpu_division import LayerBytes, divide, gpu_room, lone_memory
from meshmoe.library.choosing import outline_of
from meshmoe.library.recommended import RECOMMENDED
from meshmoe.memory.division import (
    context_loss,
    divide_memory,
    holdable_bytes,
    kv_bytes_reserved,
    memory_limits,
    missing_bytes,
    usable_offer,
)
from meshmoe.memory.limits import Limit
from meshmoe.memory.lone import resident_bytes, wanted_ram_bytes
from meshmoe.memory.machine import CONTEXT_TOKENS_WANTED, holds
from meshmoe.memory.needs import MemoryOffer
from meshmoe.native.gpu import GpuError
from meshmoe.planning.machines import offer_of
from meshmoe.planning.topology import TopologyNode
from meshmoe.state import offers
from meshmoe.state.settings import NodeSettings

GB = 10**9
GIB = 1 << 30
NEEDS = {model.name: outline_of(model).needs for model in RECOMMENDED}
SETTINGS = NodeSettings(node="a", state_dir=Path("state"), cache_dir=Path("cache"), socket_path=Path("socket"))
LAYERS = 32


class Machine(NamedTuple):
    """An idle machine. A GPU of 0 GiB is none."""

    ram_gb: int
    gpu_gib: int = 0
    context_tokens: int | None = None
    kv_cache_bytes: int | None = None
    capacity_share: float | None = None
    packed_copy: str = "auto"

    @property
    def free_bytes(self):
        return (self.ram_gb - 1) * GB

    @property
    def settings(self):
        capacity = self.capacity_share and Capacity(share=self.capacity_share)
        sizes = {"context_tokens": self.context_tokens, "kv_cache_bytes": self.kv_cache_bytes, "capacity": capacity}
        return replace(SETTINGS, packed_copy=self.packed_copy, **sizes)

    @property
    def gpus(self):
        size_bytes = self.gpu_gib * GIB
        gpu = SimpleNamespace(name="a GPU", memory_bytes=size_bytes, free_bytes=lambda: size_bytes, integrated=False)
        return [gpu] if size_bytes else []

    def planned(self, needs):
        node = TopologyNode(ram=f"{self.ram_gb}GB", gpu=f"{self.gpu_gib}GB" if self.gpu_gib else None)
        return offer_of(node, Profile(), needs, self.context_tokens)

    def checked(self):
        """Return what it offers for a switch, while it serves a tiny model."""
        model = SimpleNamespace(draft_model=None, gpus=self.gpus)
        return offers.next_offer(self.settings, model, self.free_bytes, gpu_room(self.gpus) if self.gpus else None)

    def started(self, needs):
        """Return what it offers once it has loaded the trunk, and the engine's rule has accepted its GPU or not."""
        maps = self.packed_copy != "off"
        model = SimpleNamespace(draft_model=None, mtp=None, assistant=None, maps_trunk=maps, trunk_ram_bytes=0)
        with mock.patch.object(system, "memory", lambda: Memory(self.ram_gb * GB, self.free_bytes)):
            room = gpu_room(self.gpus) if self.gpus and self._engine_takes_gpu(needs) else None
        left_bytes = self.free_bytes - (0 if maps else needs.trunk_bytes)
        with mock.patch.object(system, "memory", lambda: Memory(self.ram_gb * GB, left_bytes)):
            return offers.first_offer(self.settings, model, needs.trunk_bytes, room, maps=maps)

    def _engine_takes_gpu(self, needs):
        trunk = [(needs.trunk_bytes - needs.head_bytes) // LAYERS] * LAYERS
        sizes = LayerBytes(trunk, [1] * LAYERS, [needs.expert_bytes // LAYERS] * LAYERS, needs.head_bytes)

        def sizing(gpus):
            return lone_memory(sizes, needs.context, self.context_tokens, gpus)

        try:
            divide(self.gpus, sizes, 1 << 50, self.kv_cache_bytes or sizing)
        except GpuError:
            return False
        return True


MODELS = st.sampled_from(list(NEEDS))
RAM_GB = st.sampled_from([4, 8, 12, 16, 24, 32, 64, 128]) | st.integers(3, 200)
GPU_GIB = st.sampled_from([0, 0, 0, 2, 4, 6, 8, 12, 16, 24, 48])
CONTEXTS = st.sampled_from([None, None, None, 8192, 32_768, 131_072])


def machines_with(**options):
    return st.fixed_dictionaries({"ram_gb": RAM_GB, "gpu_gib": GPU_GIB, **options}).map(lambda keys: Machine(**keys))


PLAIN = machines_with(context_tokens=CONTEXTS)
ANY = (
    PLAIN
    | machines_with(kv_cache_bytes=st.sampled_from([GIB // 4, GIB, 4 * GIB]))
    | machines_with(context_tokens=CONTEXTS, capacity_share=st.sampled_from([0.3, 0.6, 1.0]))
    | machines_with(context_tokens=CONTEXTS, packed_copy=st.just("off"))
)


def fits(needs, division):
    return not missing_bytes([node.expert_bytes for node in division.nodes], needs)


@settings(derandomize=True, deadline=None, max_examples=50)
@given(MODELS, PLAIN)
@example("qwen3.8:27b", Machine(32, 6))
@example("qwen3.8:27b-q8_0", Machine(32, 6))
def test_plan_gives_a_machine_the_memory_that_its_node_starts_with(name, machine):
    try:
        planned = machine.planned(NEEDS[name])
    except ConfigError:
        with pytest.raises(CapacityError):
            holdable_bytes(machine.checked(), NEEDS[name])
    else:
        assert planned == machine.started(NEEDS[name])


@settings(derandomize=True, deadline=None, max_examples=50)
@given(MODELS, st.lists(ANY, min_size=1, max_size=4))
@example("qwen3.6:35b", [Machine(14, 12, packed_copy="off")])
def test_a_switch_is_accepted_if_and_only_if_the_weights_fit_after_the_start(name, machines):
    needs = replace(NEEDS[name], compact_bytes=NEEDS[name].expert_bytes)
    checked = [machine.checked() for machine in machines]
    started = [machine.started(needs) for machine in machines]
    assert [usable_offer(offer, needs) for offer in checked] == started
    try:
        holdable = [holdable_bytes(own, needs, checked[:at] + checked[at + 1 :]) for at, own in enumerate(checked)]
    except CapacityError:
        return
    assert fits(needs, divide_memory(needs, started)) == (not missing_bytes(holdable, needs))


def layers_with_context(node, tokens, context):
    """Return the share of the layers for which a node's KV cache has the blocks of a context."""
    shares = (count / 256 for count in range(257))
    sizes = ((share, context.share_of(share) * context.blocks_bytes(tokens)) for share in shares)
    return max((share for share, size_bytes in sizes if size_bytes <= node.kv_bytes + 64), default=0)


@pytest.mark.slow
@settings(derandomize=True, deadline=None, max_examples=70)
@given(MODELS, st.lists(ANY, min_size=1, max_size=3), ANY)
@example("gemma4:26b", [Machine(34, 12)], Machine(34, 8))
@example("qwen3.8:27b", [Machine(16), Machine(16)], Machine(64, 8))
@example("qwen3.8:27b", [Machine(24, context_tokens=131_072)], Machine(8))
@example("gemma4:26b", [Machine(16), Machine(16)], Machine(32, context_tokens=8192))
def test_a_further_machine_never_takes_the_context_below_the_default_or_the_option(name, machines, added):
    needs = NEEDS[name]
    before = divide_memory(needs, [machine.started(needs) for machine in machines])
    started = [machine.started(needs) for machine in (*machines, added)]
    after = divide_memory(needs, started)
    promised = min(before.context_tokens, max(one.context_tokens or CONTEXT_TOKENS_WANTED for one in machines))
    assert after.context_tokens >= promised
    assert divide_memory(needs, started[::-1]).nodes == after.nodes[::-1], "every node comes to the same result"
    if promised:
        assert sum(layers_with_context(node, promised, needs.context) for node in after.nodes) > 0.98
    for offer, node in zip(started, after.nodes, strict=True):
        assert node.kv_bytes <= kv_bytes_reserved(offer, needs)


@settings(derandomize=True, deadline=None, max_examples=25)
@given(MODELS, PLAIN, st.sampled_from([2, 4, 6, 8, 10, 12, 16, 20, 24, 32]), st.lists(PLAIN, max_size=2))
@example("qwen3.8:27b", Machine(65), 8, [])
@example("qwen3.8:27b", Machine(65), 12, [])
@example("qwen3.8:27b", Machine(65), 20, [])
@example("gemma4:26b", Machine(18), 4, [Machine(5, 6)])
@example("minimax-m2.5", Machine(160), 8, [Machine(16, context_tokens=32_768)])
@example("gpt-oss:120b", Machine(73), 4, [Machine(4, 2)])
@example("qwen3.8:27b", Machine(4), 20, [Machine(4), Machine(4)])
def test_a_gpu_never_takes_the_context_below_the_default(name, machine, gpu_gib, others):
    needs = NEEDS[name]
    meshes = ([machine._replace(gpu_gib=size), *others] for size in (0, gpu_gib))
    without, with_gpu = (divide_memory(needs, [one.started(needs) for one in mesh]) for mesh in meshes)
    promised = min(without.context_tokens, machine.context_tokens or CONTEXT_TOKENS_WANTED, CONTEXT_TOKENS_WANTED)
    assert with_gpu.context_tokens >= promised
    own = with_gpu.nodes[0]
    if own.gpu_expert_bytes and own.pooled_share == 1 and not machine.context_tokens:
        assert holds(own, promised, own.layers_share, needs.context), "its own requests have that context too"


@settings(derandomize=True, deadline=None, max_examples=8)
@given(MODELS, machines_with(context_tokens=CONTEXTS, gpu_gib=st.sampled_from([2, 4, 6, 8, 10, 12, 16])))
@example("minimax-m2.5", Machine(128, 8))
def test_a_gpu_keeps_the_context_whatever_part_of_the_experts_its_peers_hold(name, machine):
    needs = NEEDS[name]
    without = machine._replace(gpu_gib=0).started(needs)
    with_gpu = machine.started(needs)
    wanted = min(machine.context_tokens or CONTEXT_TOKENS_WANTED, CONTEXT_TOKENS_WANTED)
    for sixteenths in range(17):
        peers_bytes = needs.expert_bytes * sixteenths // 16
        promised = min(wanted, divide_memory(needs, [without], peers_bytes).context_tokens)
        assert divide_memory(needs, [with_gpu], peers_bytes).context_tokens >= promised


@pytest.mark.parametrize("gpu_gib", [8, 12, 16, 24])
def test_a_gpu_never_cuts_an_explicit_context(gpu_gib):
    needs = NEEDS["qwen3.8:27b"]
    assert divide_memory(needs, [Machine(65, gpu_gib, 131_072).started(needs)]).context_tokens >= 131_072


def test_a_local_model_books_the_memory_for_an_explicit_context():
    needs = NEEDS["qwen3.8:27b"]
    offer = Machine(65, 0, 131_072).started(needs)
    booked = msgspec.structs.replace(offer, free_bytes=wanted_ram_bytes(offer, needs))
    assert divide_memory(needs, [booked]).context_tokens >= 131_072
    assert resident_bytes(needs, 131_072) >= needs.expert_bytes + needs.context.size_bytes(131_072)


def test_a_gpu_that_is_refused_is_used_with_the_advised_context():
    needs = NEEDS["qwen3.8:27b"]
    advised = re.search(r"--context (\d+)", context_loss(Machine(65, 8).checked(), needs))
    assert Machine(65, 8).started(needs).gpu_bytes is None
    offer = Machine(65, 8, int(advised[1])).started(needs)
    assert offer.gpu_bytes and divide_memory(needs, [offer]).context_tokens >= int(advised[1]) > 16_384


RAISED_BY = {
    Limit.DEFAULT: lambda offer: {"context_tokens": 1 << 18},
    Limit.CONTEXT_OPTION: lambda offer: {"context_tokens": 2 * offer.context_tokens},
    Limit.KV_CACHE_OPTION: lambda offer: {"kv_cache_bytes": 2 * offer.kv_cache_bytes},
    Limit.VRAM: lambda offer: {"vram_bytes": 1 << 40},
    Limit.FALLBACK: lambda offer: {"free_bytes": 8 * offer.free_bytes},
    Limit.MEMORY: lambda offer: {"free_bytes": 1 << 40, "capacity_share": None},
    Limit.WEIGHTS: lambda offer: {"free_bytes": 1 << 40, "capacity_share": None},
}


@settings(derandomize=True, deadline=None, max_examples=25)
@given(MODELS, ANY)
def test_lifting_the_named_limit_lengthens_the_context(name, machine):
    needs = NEEDS[name]
    offer = machine.started(needs)
    tokens = divide_memory(needs, [offer]).context_tokens
    limit = memory_limits(needs, [offer]).context
    assert (limit is Limit.MODEL) == (tokens == needs.context.tokens_max)
    if tokens and limit in RAISED_BY:
        lifted = [msgspec.structs.replace(offer, **RAISED_BY[limit](offer))]
        assert divide_memory(needs, lifted).context_tokens > tokens or memory_limits(needs, lifted).context is not limit


@settings(derandomize=True, deadline=None, max_examples=25)
@given(MODELS, PLAIN, st.floats(0.5, 1.0), st.lists(PLAIN, max_size=1))
@example("gemma4:26b", Machine(65, 48, 131_072), 0.6, [])
def test_the_context_is_one_that_the_offered_kv_cache_holds(name, machine, share, others):
    needs = NEEDS[name]
    offer = machine.started(needs)
    most_bytes = int(share * divide_memory(needs, [offer]).nodes[0].kv_bytes)
    limited = msgspec.structs.replace(offer, kv_bytes_max=most_bytes)
    # On a GPU, the default context comes first.
    default_bytes = needs.context.size_bytes(CONTEXT_TOKENS_WANTED) if offer.vram_bytes else 0
    for peers in ([], [one.started(needs) for one in others]):
        assert divide_memory(needs, [limited, *peers]).nodes[0].kv_bytes <= max(most_bytes, default_bytes)
    alone = divide_memory(needs, [limited])
    assert not alone.context_tokens or holds(alone.nodes[0], alone.context_tokens, 1.0, needs.context)


def test_each_number_has_its_limit():
    needs = NEEDS["qwen3.8:27b"]

    def limits(*machines):
        return memory_limits(needs, [machine.started(needs) for machine in machines])

    assert limits(Machine(65, 20)) == (Limit.DEFAULT, Limit.VRAM, Limit.MODEL, Limit.MODEL, Limit.VRAM_BESIDE_CONTEXT)
    assert limits(Machine(65)) == (Limit.KV_CACHE, Limit.PREFIXES, Limit.MODEL, Limit.MODEL, None)
    assert limits(Machine(13), Machine(13)) == (Limit.WEIGHTS, Limit.CONTEXT, Limit.MEMORY, Limit.MEMORY, None)
    assert limits(Machine(65, capacity_share=0.3)).experts is Limit.CAPACITY_OPTION
    assert limits(Machine(65, 20), Machine(65, 20)).gpu_experts is Limit.POOL


def test_without_packed_files_a_gpu_adds_no_memory_for_experts():
    needs = NEEDS["qwen3.6:35b"]
    with_files, without = (Machine(14, 12, packed_copy=option).checked() for option in ("auto", "off"))
    assert holdable_bytes(without, needs) < 9 * GIB < 18 * GIB < holdable_bytes(with_files, needs)


def test_a_gpu_counts_only_for_the_models_that_it_can_compute():
    cpu = MemoryOffer(16 * GIB, maps_trunk=True)
    small = cpu.with_gpus(2 * GIB, 2 * GIB)
    assert usable_offer(small, NEEDS["qwen3.5:2b"]) == small
    assert usable_offer(small, NEEDS["qwen3.8:27b"]) == cpu
    two = msgspec.structs.replace(cpu.with_gpus(20 * GIB, 20 * GIB), largest_gpu_share=0.5)
    assert usable_offer(two, NEEDS["gemma4:26b"]) == two
    assert usable_offer(two, NEEDS["inkling-2-mini"]) == cpu.with_gpus(10 * GIB, 10 * GIB)
    assert usable_offer(two, replace(NEEDS["gemma4:26b"], gpus_max=0)) == cpu


def test_a_gpu_whose_kernels_cannot_be_compiled_is_not_offered():
    def no_compiler(*_):
        raise GpuError("there is no compiler for GPU kernels")

    (gpu,) = Machine(16, 24).gpus
    gpu.kernels = no_compiler
    assert offers.idle_offer(replace(SETTINGS, device=gpu), opens_gpus=True).gpu_bytes is None


def test_an_explicit_context_takes_all_the_memory_that_the_weights_leave():
    needs = NEEDS["qwen3.5:4b"]
    taken_bytes = resident_bytes(needs, 262_144)
    assert needs.context.size_bytes(262_144) > 0.6 * taken_bytes
    offer = MemoryOffer(int(1.12 * taken_bytes), context_tokens=262_144, maps_trunk=True)
    assert divide_memory(needs, [offer]).context_tokens >= 262_144
