"""What the scheduler does for cards, tried on the processor: bursts, and prompts that come together."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.engine.backends.base import Backend
from meshmoe.engine.backends.native.backend import NativeBatch
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.engine import open_engine
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.sampling.sampler import Sampler
from meshmoe.engine.scheduler import prefill, scheduler
from meshmoe.engine.scheduler.step_planner import StepPlanner
from meshmoe.engine.speculative import AUTO, OFF
from meshmoe.native.gpu import GpuError
from tests.engine.backends.gpu.gpu_loading import loaded
from tests.engine.batches import IDS
from tests.engine.support import complete, edge, edge_pool
from tests.variants import slow_except

LONG = {"max_tokens": 40, "ignore_eos": True, "logprobs": 1}
WAYS = [
    LONG,
    LONG | {"temperature": 0.9, "top_k": 30, "top_p": 0.9, "seed": 3, "max_tokens": 37},
    LONG | {"temperature": 1.0, "seed": 4, "presence_penalty": 1.0, "repetition_penalty": 1.2},
]


def as_on_a_card(monkeypatch):
    """Without any limit of time; returns what gets the rows of each ordinary step."""
    steps, execute = [], NativeBatch.execute
    monkeypatch.setattr(Backend, "gpu_only", True)
    monkeypatch.setattr(scheduler, "MULTI_STEP_S", math.inf)
    monkeypatch.setattr(prefill, "TOGETHER_S", math.inf)
    monkeypatch.setattr(
        NativeBatch, "execute", lambda batch, rows, *more: steps.append(rows) or execute(batch, rows, *more)
    )
    return steps


def written(model, pool, ways, length=20, **limits):
    """Of texts that are begun at once: what clients see, their counters, and what the node knows of their experts."""
    texts, stats = {}, {}

    async def write(engine, at):
        try:
            found = await complete(engine, tuple(IDS[at : at + length]), **ways[at])
        except MeshmoeError as error:
            texts[at] = str(error)
        else:
            texts[at], stats[at] = (found.ids, found.text, found.logprobs, found.finish.reason), found.finish.stats

    async def main():
        async with open_engine(model, pool, limits=EngineLimits(**{"drafts": OFF, "threads": 2} | limits)) as engine:
            async with trio.open_nursery() as nursery:
                for at in range(len(ways)):
                    nursery.start_soon(write, engine, at)
            assert engine.backend.blocks.used_bytes == 0
            return sorted(np.concatenate([step.sets for step in engine.routing.take()]).tolist())

    return texts, stats, trio.run(main)


@pytest.fixture(scope="module")
def qwen(tmp_path_factory):
    return loaded("qwen3_moe", tmp_path_factory.mktemp("bursts"))


@pytest.mark.parametrize(
    "family", slow_except(["qwen3_moe", "qwen3_next", "gpt_oss", "glm_moe_dsa", "phimoe"], "qwen3_moe", "qwen3_next")
)
def test_multi_steps_generate_and_count_what_single_steps_do(family, tmp_path, monkeypatch):
    model, pool = loaded(family, tmp_path, dtype=torch.float32)
    expected, counted, routed = written(model, pool, WAYS)
    steps = as_on_a_card(monkeypatch)
    found, stats, sets = written(model, pool, WAYS)
    assert (found, sets) == (expected, routed)
    for name in ("decode_steps", "decode_tokens", "expert_calls_local", "expert_calls_remote"):
        assert all(getattr(stats[at], name) == getattr(counted[at], name) for at in stats)
    assert sum(len(rows) for rows in steps if rows[0].decode) < sum(one.decode_steps for one in stats.values())


@pytest.mark.parametrize("limits", [{}, {"drafts": AUTO}, {"events_max": 4}], ids=str)
@pytest.mark.slow_after(1)
def test_texts_end_within_a_multi_step(limits, monkeypatch):
    model, pool = edge()[1], edge_pool()
    ids, text, *_ = written(model, pool, WAYS[1:2])[0][0]
    ends = [{"stop": (text[12:16],)}, {"stop_token_ids": (ids[6],)}, {"json_schema": '{"enum": ["one of a few"]}'}]
    expected = [written(model, pool, [WAYS[1] | end, LONG])[0] for end in ends]
    assert all(texts[0][-1] == "stop" for texts in expected)
    as_on_a_card(monkeypatch)
    assert [written(model, pool, [WAYS[1] | end, LONG], **limits)[0] for end in ends] == expected


def test_a_burst_ends_where_blocks_do(qwen, monkeypatch):
    expected = written(*qwen, WAYS)[0]
    as_on_a_card(monkeypatch)
    assert written(*qwen, WAYS, kv_cache_bytes=4 * qwen[0].native.block_bytes)[0] == expected


def test_a_snapshot_of_a_state_is_taken_within_a_multi_step(tmp_path, monkeypatch):
    model, pool = loaded("qwen3_next", tmp_path)
    as_on_a_card(monkeypatch)

    async def main():
        async with open_engine(model, pool, limits=EngineLimits(drafts=OFF)) as engine:
            whole = await complete(engine, tuple(IDS[:250]), **LONG)
            rest = await complete(engine, (*IDS[:250], *whole.ids[:20]), **LONG)
        assert rest.finish.stats.shared_tokens == 256 and rest.logprobs[:20] == whole.logprobs[20:]

    trio.run(main)


@pytest.mark.parametrize("lacks", ["the card", "memory"])
def test_texts_go_on_behind_a_pass_that_fails(lacks, qwen, monkeypatch):
    expected, run, passes = written(*qwen, WAYS)[0], ResidentExperts.run, []

    def failing(residents, workspace, begin, end):
        if workspace.stop is None and passes.append(1) is None and len(passes) == 3:
            if lacks == "memory":
                return -1_000_000
            raise GpuError("it has failed")
        return run(residents, workspace, begin, end)

    as_on_a_card(monkeypatch)
    monkeypatch.setattr(ResidentExperts, "run", failing)
    monkeypatch.setattr(ResidentExperts, "after", lambda residents, _: ResidentExperts(residents.native, qwen[1]))
    assert written(*qwen, WAYS)[0] == expected and len(passes) > 3


def test_a_token_that_cannot_be_chosen_ends_its_own_text_alone(qwen, monkeypatch):
    expected, choose = written(*qwen, WAYS)[0], Sampler.choose

    def failing(sampler, *told):
        if (sampler._params.seed, sampler._place) == (3, 7):
            raise MeshmoeError("no numbers")
        return choose(sampler, *told)

    as_on_a_card(monkeypatch)
    monkeypatch.setattr(Sampler, "choose", failing)
    assert written(*qwen, WAYS)[0] == expected | {1: "no numbers"}


def test_prompts_that_come_together_are_read_before_any_decodes(qwen, monkeypatch):
    steps, schedule = as_on_a_card(monkeypatch), StepPlanner.next_step

    def when_all_have_come(self):
        return schedule(self) if steps or len(self.queues._requests) == 8 else None

    monkeypatch.setattr(StepPlanner, "next_step", when_all_have_come)
    written(*qwen, [LONG] * 8, 64)
    decodes = [rows[0].decode for rows in steps]
    assert decodes == sorted(decodes) and decodes.count(False) > 1
