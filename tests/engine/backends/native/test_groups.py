"""Members of a group, as threads of one process: the leader's logits are those of a single node."""

from __future__ import annotations

import ctypes
import math
import random
import select
import socket
import threading
import time
from contextlib import contextmanager
from dataclasses import replace
from itertools import combinations
from types import SimpleNamespace

import msgspec
import pytest
import torch

from meshmoe.core.errors import WireError
from meshmoe.core.messages import SequenceRows
from meshmoe.engine.backends.native.families import FAMILIES
from meshmoe.engine.backends.native.group import GroupPass, GroupRun, Leader
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.runtime.job import StopFlag
from meshmoe.engine.scheduler.follower import Follower, read_run
from meshmoe.engine.scheduler.layer_server import LayerServer
from meshmoe.lab.models import tiny
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.exchange import Exchange, has_fast_aegis
from meshmoe.native.matrix import PANEL
from tests.engine.batches import IDS, Bench, NoJob, digests_of
from tests.engine.support import pool_of
from tests.model.inkling_models import LOOP, inkling_model, save_inkling

NATIVE = sorted(set(FAMILIES) & set(tiny.TINY_FAMILIES))
FORMATS = [(torch.bfloat16, "4bit"), (torch.float32, "published"), (torch.float16, "8bit")]
SECRET = bytes(range(32))


class ThreadJob(NoJob):
    """A job that has its thread to itself."""

    def __init__(self):
        self._flag = StopFlag()
        self.stop = self._flag.address

    def requeue(self, _priority):
        pass

    def ask(self, _wait_readable, connection):
        return SimpleNamespace(wait=lambda: select.select([connection], [], []), abandon=lambda: None)


def exchanges(size):
    sockets = [{} for _ in range(size)]
    for one, other in combinations(range(size), 2):
        sockets[one][other], sockets[other][one] = socket.socketpair()
    made = [Exchange(rank, own, SECRET, aegis=size % 2 and has_fast_aegis()) for rank, own in enumerate(sockets)]
    for one in made:
        one.table.patience_ns *= 30  # for a busy machine
    return made


def tiny_model(family, directory, dtype=torch.bfloat16, weights="4bit", **changes):
    config = tiny.tiny_config(family)
    config.update(changes)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tiny, "tiny_config", lambda _: config)
        checkpoint = Checkpoint.open(tiny.make_tiny_checkpoint(family, directory, seed=5))
    return checkpoint, load_model(checkpoint, dtype, decode="lean", weights=weights)


@contextmanager
def group_of(
    checkpoint, model, size, *, whole_leader=False, whole_followers=False, layers=None, link=(0.0, 0.0), theirs=None
):
    """Yield the leader's bench and the followers' servers. Every expert has one or two holders; shares are unequal."""
    rng = random.Random(size)
    whole = [0] * whole_leader + list(range(1, size)) * whole_followers
    holders = {expert: rng.choices(range(size), k=2) + whole for expert in model.experts}
    for expert in model.experts:  # outside the group, the leader has to compute alone
        if layers is not None and model.sizes.moe.index(expert.layer) not in layers:
            holders[expert].append(0)
    pools = [pool_of(checkpoint, model, [e for e in model.experts if rank in holders[e]]) for rank in range(size)]
    models = [model, *[theirs or model] * (size - 1)]
    leader, *others = [Bench(models[rank], pool, threads=1 + rank % 2) for rank, pool in enumerate(pools)]
    links, servers = exchanges(size), [LayerServer(bench.engine) for bench in others]
    followers = [Follower(b.engine, model, *rest) for b, *rest in zip(others, servers, links[1:], strict=True)]
    threads = [threading.Thread(target=follower.follow, args=(ThreadJob(),)) for follower in followers]
    speeds, names = [rng.uniform(1e9, 3e9) for _ in range(size)], [f"n{rank}" for rank in range(size)]
    leader.engine.group = Leader(links[0], names, layers or range(len(model.sizes.moe)), speeds, link, lambda: None)
    for thread in threads:
        thread.start()
    try:
        yield leader, servers, links
    finally:
        links[0].interrupt()
        for thread in threads:
            thread.join()
        for one in links:
            one.close()


def logits_of(bench, between=lambda: None):
    """Prefill two sequences, decode them in one batch with a rejected draft, and continue from a cached prefix."""
    first, second, third = (bench.engine.sequence() for _ in range(3))
    first.digests = third.digests = digests_of(IDS[:64])
    found = [bench.read(first, IDS[:70], decode=False), bench.read(second, IDS[100:109], decode=False)]
    between()
    found.append(bench.batch.forward(bench.rows(first, [IDS[70], 5, 6]) + bench.rows(second, IDS[109:110])))
    first.truncate(71)
    found += [bench.read(first, [token]) for token in IDS[71:73]]
    first.publish_new()
    shared = third.share(third.digests)
    return torch.cat([*found, bench.read(third, IDS[shared:68], decode=False)[-1:]]), (first, second, third)


def check(checkpoint, model, size, **how):
    expected, _ = logits_of(Bench(model, pool_of(checkpoint, model, model.experts)))
    with group_of(checkpoint, model, size, **how) as (leader, _, links):
        found, sequences = logits_of(leader)
        assert links[0].failure is None
        assert not any(map(leader.engine.group.lacks, sequences))
        assert 0 < links[0].table.own_work < links[0].table.all_work
    assert torch.equal(found, expected)


@pytest.mark.parametrize(
    ("family", "size", "rounding"),
    [
        pytest.param(family, size, FORMATS[(at + turn) % 3], marks=[pytest.mark.slow] * ((at + 8 * turn) % 24 != 0))
        for at, family in enumerate(NATIVE)
        for turn, size in enumerate((2, 3, 5))
    ],
)
@pytest.mark.slow_after(2)
def test_a_group_has_the_bits_of_one_node(family, size, rounding, tmp_path):
    check(*tiny_model(family, tmp_path, *rounding), size)


@pytest.fixture(scope="module")
def qwen(tmp_path_factory):
    """Its heads are wide enough for attention's outputs to travel in 8 bits."""
    return tiny_model("qwen3_moe", tmp_path_factory.mktemp("qwen"), head_dim=32, num_hidden_layers=4)


@pytest.mark.parametrize(
    ("size", "how"), [(2, {}), (8, {}), (3, {"layers": range(1, 3)}), (2, {"link": (1e-6, 0.0)}), (2, {"link": (1, 1)})]
)
@pytest.mark.slow
def test_any_range_of_layers_and_any_choice_of_what_to_divide(qwen, size, how):
    check(*qwen, size, **how)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_rows_can_be_divided_in_any_proportion(qwen, seed, monkeypatch):
    """Chunks hold parts of two prompts, and a member may own a single row."""
    monkeypatch.setattr("meshmoe.engine.backends.native.group._OWNED_ROWS_MIN", 1)
    rng = random.Random(seed)
    size = rng.choice([2, 3, 4, 8])
    chunks = [(rng.randint(1, 40), rng.randint(0, 9)) for _ in range(3)]

    def prefill(bench):
        first, second = bench.engine.sequence(), bench.engine.sequence()
        found = []
        for one, other in chunks:
            if bench.engine.group is not None:
                bench.engine.group.shares = [rng.choice([30, 333, 1000]) for _ in range(size)]
            rows = bench.rows(first, IDS[first.length :][:one]) + bench.rows(second, IDS[50 + second.length :][:other])
            found.append(bench.batch.forward([row._replace(decode=False) for row in rows]))
            found.append(torch.from_numpy(bench.batch._chosen().copy()))
        return found

    expected = prefill(Bench(qwen[1], pool_of(*qwen, qwen[1].experts)))
    with group_of(*qwen, size, whole_leader=seed % 2) as (leader, _, links):
        found = prefill(leader)
        assert links[0].failure is None
    assert all(map(torch.equal, found, expected))


@pytest.mark.slow
@pytest.mark.parametrize("killed", [False, True])
def test_a_chunk_of_2048_rows(killed, tmp_path, monkeypatch):
    checkpoint, model = tiny_model("qwen3_moe", tmp_path, num_hidden_layers=4, max_position_embeddings=4096)
    tokens = random.Random(0).choices(IDS, k=2048)

    def generate(bench):
        sequence = bench.engine.sequence()
        return torch.cat([bench.read(sequence, tokens, decode=False), bench.read(sequence, IDS[:1])])

    def vote_and_die(exchange, model, begin, end, *, takes_part):
        voted = vote(exchange, model, begin, end, takes_part=takes_part)
        if killed and exchange.table.rank == 2 and begin == 2:
            exchange.interrupt()
        return voted

    vote = Exchange.vote
    monkeypatch.setattr(Exchange, "vote", vote_and_die)
    expected = generate(Bench(model, pool_of(checkpoint, model, model.experts)))
    with group_of(checkpoint, model, 3, whole_leader=True) as (leader, _, links):
        assert torch.equal(generate(leader), expected)
        assert (links[0].failure is not None) == killed
        assert links[0].table.own_work < links[0].table.all_work


def test_other_passes_can_run_between_the_layers_of_a_chunk(qwen):
    def generate(bench):
        long, short = bench.engine.sequence(), bench.engine.sequence()
        found = []

        def checkpoint():
            rows = 1 if len(found) % 2 else 35
            found.append(bench.read(short, IDS[short.length :][:rows], decode=rows == 1))

        if bench.engine.group is None:  # A single node has one checkpoint per call of the library.
            for _ in range(3):
                checkpoint()
        batch = bench.engine.batch(SimpleNamespace(stop=None, checkpoint=checkpoint))
        last = batch.forward(bench.rows(long, IDS[100:300], decode=False))
        batch.close()
        return torch.cat([*found, last, bench.read(long, IDS[:1])]), (long, short)

    expected, _ = generate(Bench(qwen[1], pool_of(*qwen, qwen[1].experts)))
    with group_of(*qwen, 2) as (leader, _, links):
        found, sequences = generate(leader)
        assert links[0].failure is None
        assert not any(map(leader.engine.group.lacks, sequences))
    assert torch.equal(found, expected)


def test_a_group_computes_a_chunk_for_a_peer_as_stages_of_any_layers(qwen):
    def in_stages(bench):
        hidden = []
        for begin, end in ((0, 1), (1, 3), (3, 4)):
            rows = bench.rows(bench.engine.sequence(), IDS[:70], decode=False, logits=False)
            hidden = [bench.batch.compute_layers(rows, begin, end, hidden).hidden]
        return hidden[0]

    expected = in_stages(Bench(qwen[1], pool_of(*qwen, qwen[1].experts)))
    with group_of(*qwen, 2) as (leader, _, links):
        assert torch.equal(in_stages(leader), expected)
        assert links[0].failure is None


def test_a_chunk_sends_an_experts_output_only_to_the_rows_owner(qwen):
    """Both members hold every expert here, so each computes nearly all for its own rows."""
    checkpoint, model = qwen
    sent_bytes = {}
    for decode in (True, False):
        with group_of(checkpoint, model, 2, whole_leader=True, whole_followers=True) as (leader, _, links):
            leader.engine.group._shares = lambda: [1000, 1000]
            leader.engine.group.shares = [1000, 1000]
            leader.read(leader.engine.sequence(), IDS[:256], decode=decode, logits=False)
            sent_bytes[decode] = links[0].table.sent_bytes
    layer = model.native.layers[0]
    row_bytes = 4 * (layer.k.outputs + layer.v.outputs) + 2 * 2 * model.sizes.hidden + 4 * model.sizes.top_k
    trunk_bytes = len(model.sizes.moe) * 128 * row_bytes
    output_bytes = len(model.sizes.moe) * 128 * model.sizes.top_k * 2 * model.sizes.hidden
    assert trunk_bytes < sent_bytes[False] < trunk_bytes + output_bytes / 2 < sent_bytes[True]


def test_a_group_divides_the_output_head(qwen):
    with group_of(*qwen, 2) as (leader, _, links):
        table = links[0].table
        follower_work = []
        for logits in (False, True):
            leader.engine.group.shares = [1000, 1000]
            before = table.all_work - table.own_work
            (row,) = leader.rows(leader.engine.sequence(), IDS[:1])
            leader.batch.forward([row._replace(logits=logits)])
            follower_work.append(table.all_work - table.own_work - before)
    head = qwen[1].native.table.head
    head_bytes = head.panel_bytes * -(-head.outputs // PANEL)
    assert follower_work[1] - follower_work[0] == pytest.approx(head_bytes / 2, rel=0.1)


def test_a_follower_is_not_idle_during_a_prefill(qwen):
    with group_of(*qwen, 2) as (leader, (server,), _):
        assert not server.is_computing(within_s=1.0)
        leader.read(leader.engine.sequence(), IDS[:20], decode=False)
    assert server.decode_steps == 0
    assert server.is_computing(within_s=600.0)


def test_a_follower_without_the_kv_cache_is_left_out(qwen):
    expected, _ = logits_of(Bench(qwen[1], pool_of(*qwen, qwen[1].experts)))
    with group_of(*qwen, 3, whole_leader=True) as (leader, servers, links):

        def evict():
            while len(servers[0].sequences) < 2:  # the follower ends its pass a moment after the leader
                time.sleep(0.001)
            servers[0].sequences.reclaim()

        found, (first, second, _) = logits_of(leader, evict)
        assert links[0].failure is None
        assert [one.followers for sequence in (first, second) for one in sequence.replicas.values()] == [0b100] * 2
    assert torch.equal(found, expected)


@pytest.mark.parametrize(
    ("family", "rows"),
    [
        *[("qwen3_moe", 2), ("qwen3_moe", 33), ("deepseek_v3", 2)],
        *(pytest.param(*one, marks=pytest.mark.slow) for one in [("qwen3_next", 2), ("qwen3_next", 33)]),
        pytest.param("deepseek_v3", 33, marks=pytest.mark.slow),
    ],
)
@pytest.mark.slow_after(1)
def test_the_leader_finishes_alone_whichever_exchange_fails(family, rows, qwen, tmp_path):
    """The connection is cut after each number of frames in turn. The larger passes are divided by rows."""
    checkpoint, model = qwen if family == "qwen3_moe" else tiny_model(family, tmp_path)
    pool = pool_of(checkpoint, model, model.experts)

    def decode(bench):
        sequence = bench.engine.sequence()
        return torch.cat([bench.read(sequence, IDS[at : at + rows], decode=rows == 2) for at in (0, rows)])

    expected, follower_bench, frames = decode(Bench(model, pool)), Bench(model, pool), 0
    while True:
        (ours, near), (far, theirs) = socket.socketpair(), socket.socketpair()
        links, bench = [Exchange(0, {1: ours}, SECRET), Exchange(1, {0: theirs}, SECRET)], Bench(model, pool)
        follower = Follower(follower_bench.engine, model, LayerServer(follower_bench.engine), links[1])
        bench.engine.group = Leader(links[0], "ab", range(len(model.sizes.moe)), [1, 1], (0, 0), lambda: None)
        threads = [
            threading.Thread(target=follower.follow, args=(ThreadJob(),)),
            threading.Thread(target=pass_frames, args=(near, far, 10**6)),
            threading.Thread(target=pass_frames, args=(far, near, frames)),
        ]
        for thread in threads:
            thread.start()
        assert torch.equal(decode(bench), expected)
        failure = links[0].failure
        links[0].interrupt()
        for thread in threads:
            thread.join()
        for one in (*links, near, far):
            one.close()
        if failure is None or frames == 30:
            break
        assert failure == (1, "closed its connection")
        frames += 1
    assert frames > 10


@pytest.mark.parametrize("norm", ["in_norm", "post_norm"])
def test_a_follower_that_computes_nan_is_given_up(norm, tmp_path):
    checkpoint, model = tiny_model("qwen3_moe", tmp_path, torch.float32, "published")
    expected, _ = logits_of(Bench(model, pool_of(checkpoint, model, model.experts)))
    faulty = load_model(checkpoint, torch.float32, decode="lean")
    ctypes.c_float.from_address(getattr(faulty.native.layers[1], norm)).value = math.nan
    with group_of(checkpoint, model, 2, whole_leader=True, theirs=faulty) as (leader, _, links):
        found, _ = logits_of(leader)
        assert links[0].failure == (1, "sent NaN or infinite values")
    assert torch.equal(found, expected)


def pass_frames(source, target, count):
    try:
        for _ in range(count):
            if len(head := source.recv(72, socket.MSG_WAITALL)) < 72:
                break
            target.sendall(head + source.recv(int.from_bytes(head[:4], "little") + 16, socket.MSG_WAITALL))
        target.shutdown(socket.SHUT_RDWR)
    except OSError:
        pass


def test_a_silent_member_is_given_up():
    one, other = exchanges(2)
    one.table.patience_ns = 10_000_000
    assert one.receive(1) is None
    assert one.failure == (1, "did not answer in time")
    one.close()
    other.close()


@pytest.mark.parametrize("aegis", sorted({False, has_fast_aegis()}))
@pytest.mark.parametrize("change", ["none", "head", "content", "tag", "length", "repeated", "reflected"])
def test_frames_are_encrypted_and_authenticated(change, aegis):
    (ours, near), (far, theirs) = socket.socketpair(), socket.socketpair()
    sender, receiver = Exchange(0, {1: ours}, SECRET, aegis=aegis), Exchange(1, {0: theirs}, SECRET, aegis=aegis)
    frames = []
    for _ in range(2):
        assert sender.trade(b"the same words", to=0b10)
        frames.append(bytearray(near.recv(1000)))
    assert b"words" not in frames[0]
    assert frames[0][72:86] != frames[1][72:86]
    if change in ("head", "content", "tag", "length"):
        frames[1][{"head": 33, "content": 76, "tag": -1, "length": 3}[change]] ^= 0x80
    if change == "reflected":
        near.sendall(frames[0])
        assert sender.receive(1) is None
    else:
        far.sendall(frames[0] + frames[change != "repeated"])
        assert receiver.receive(0) == b"the same words"
        assert receiver.receive(0) == (b"the same words" if change == "none" else None)
    assert [one.failure[1] for one in (sender, receiver) if one.failure] == ["sent an invalid frame"] * (
        change != "none"
    )
    for one in (sender, receiver, near, far):
        one.close()


@pytest.mark.parametrize(
    ("delivered", "accepted"),
    [([0, 2, 3], 3), ([0, 3], 1), ([2], 0), ([0, 1], 1), ([1], 0), ([0, 2, 0], 2)],
)
def test_a_frame_is_encrypted_once_and_a_member_accepts_only_its_own_in_order(delivered, accepted):
    pairs = [socket.socketpair() for _ in range(3)]
    sender = Exchange(0, {1: pairs[0][0], 2: pairs[1][0]}, SECRET)
    receiver = Exchange(1, {0: pairs[2][0]}, SECRET)
    frames = []
    for to in (0b110, 0b100, 0b010, 0b110):
        assert sender.trade(b"the same words", to=to)
        (frame,) = {pairs[rank - 1][1].recv(1000) for rank in (1, 2) if to >> rank & 1}
        frames.append(frame)
    assert len({frame[72:86] for frame in frames}) == len(frames), "no nonce repeats, whoever receives"
    pairs[2][1].sendall(b"".join(frames[at] for at in delivered))
    received = [receiver.receive(0) for _ in delivered]
    assert received == [b"the same words"] * accepted + [None] * (len(delivered) - accepted)
    for one in (sender, receiver, *(far for _, far in pairs)):
        one.close()


@pytest.mark.parametrize(
    ("run", "opens"),
    [
        ({"end": 5}, {"end": 5}),
        ({"shares": [1]}, {}),
        ({"shares": [0, 1]}, {}),
        ({"begin": 1}, {}),
        ({}, {"tokens": [10**6]}),
        ({}, {"tokens": [1, 2]}),
        ({}, {"logits": []}),
        ({}, {"sequences": [("a", True, SequenceRows(1, 10**6, 1))]}),
    ],
)
def test_a_run_that_does_not_fit_the_model_is_refused(qwen, run, opens):
    valid = GroupRun(0, 0, 4, [1, 1], opens=GroupPass(0, 4, [("a", True, SequenceRows(1, 0, 1))], [1], [True], True))
    assert read_run(msgspec.msgpack.encode(valid), 2, qwen[1]) == valid
    changed = msgspec.structs.replace(valid, opens=msgspec.structs.replace(valid.opens, **opens), **run)
    with pytest.raises(WireError):
        read_run(msgspec.msgpack.encode(changed), 2, qwen[1])


@pytest.fixture(scope="module")
def looped(tmp_path_factory):
    checkpoint = Checkpoint.open(save_inkling(inkling_model(), tmp_path_factory.mktemp("inkling")))
    return checkpoint, load_model(checkpoint, torch.bfloat16, decode="lean")


@pytest.mark.slow
@pytest.mark.parametrize("layers", [range(8), range(2, 6), range(1, 7)])
def test_a_group_computes_the_loop_as_a_whole(looped, layers):
    check(*looped, 2, layers=layers)


def test_a_group_that_ends_inside_the_loop_leaves_it_to_the_leader(looped):
    check(*looped, 2, layers=range(4), whole_leader=True)


def test_a_group_that_lacks_an_expert_of_the_loop_leaves_its_followers_out(looped, monkeypatch):
    """The expert is one that no token calls, so the leader needs no further peer."""
    checkpoint, model = looped
    bias = ctypes.c_float.from_address(model.native.layers[LOOP[-1]].correction)
    monkeypatch.setattr(bias, "value", -10.0)
    expected, _ = logits_of(Bench(model, pool_of(checkpoint, model, model.experts)))
    fewer = replace(model, experts=tuple(one for one in model.experts if one != (LOOP[-1], 0)))
    with group_of(checkpoint, fewer, 2, whole_leader=True, layers=LOOP) as (leader, _, links):
        found, sequences = logits_of(leader)
        assert links[0].failure is None
        assert all(map(leader.engine.group.lacks, sequences))
    assert torch.equal(found, expected)
