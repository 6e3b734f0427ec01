"""One layer's experts against the stock module's own eager forward."""

from __future__ import annotations

import random

import pytest
import torch
from transformers import AutoModelForCausalLM

from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.expert_pool import Expert, ExpertPool
from meshmoe.engine.backends.transformers.experts import aligned, combine, group_by_expert
from meshmoe.lab.models.tiny import randomize, tiny_config
from meshmoe.model.architecture import expert_form, find_experts_modules
from meshmoe.model.experts import plain_matrices


def layer_of(family, dtype):
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(tiny_config(family), dtype=dtype).eval()
    randomize(model, 1)
    if model._can_set_experts_implementation():
        model.set_experts_implementation("eager")
    experts = find_experts_modules(model)[0]
    pool = ExpertPool(1 << 30)
    for index in range(experts.n_experts):
        names = experts.parameter_names
        weights = {name: experts.module.get_parameter(name)[index].detach().clone() for name in names}
        pool.add(ExpertId(0, index), Expert.of(plain_matrices(expert_form(experts.module), weights)))
    return experts, pool


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("family", ["mixtral", "gpt_oss", "nemotron_h", "longcat_flash", "deepseek_v3"])
@torch.no_grad()
def test_a_layer_computes_what_the_stock_one_does(family, dtype):
    experts, pool = layer_of(family, dtype)
    choices = experts.n_experts + getattr(experts.module, "zero_expert_num", 0)
    for tokens in (1, 2, 7, 40):
        generator = torch.Generator().manual_seed(tokens)
        hidden = torch.randn(tokens, 64, generator=generator).to(dtype)
        index = torch.stack([torch.randperm(choices, generator=generator)[:3] for _ in range(tokens)])
        weights = torch.rand(tokens, 3, generator=generator)
        groups = group_by_expert(index, weights)
        outputs = {at: hidden[group.rows] for at, group in groups.items()}
        for at in groups.keys() & range(experts.n_experts):
            outputs[at] = pool.get(ExpertId(0, at)).compute(experts.module, outputs[at])
        found = combine(experts.module, hidden, groups, outputs)
        expected = experts.module(hidden, index, weights)
        assert found.dtype == expected.dtype == dtype
        assert float((found - expected).norm() / expected.norm()) < (1e-5 if dtype == torch.float32 else 0.02), tokens


def test_groups_are_in_canonical_order():
    rng = random.Random(0)
    for tokens in (1, 2, 30):
        chosen = [rng.sample(range(9), 4) for _ in range(tokens)]
        weights = torch.rand(tokens, 4)
        groups = group_by_expert(torch.tensor(chosen), weights)
        assert list(groups) == sorted({e for row in chosen for e in row})
        for expert, group in groups.items():
            rows = sorted(
                (row for row in range(tokens) if expert in chosen[row]),
                key=lambda row: (chosen[row].index(expert), row),
            )
            assert group.rows.tolist() == rows
            assert group.weights.tolist() == [[float(weights[row, chosen[row].index(expert)])] for row in rows]


def test_inputs_are_aligned():
    odd = torch.randn(100)[1:65].view(1, 64)
    assert aligned(odd).data_ptr() % 64 == 0
    assert torch.equal(aligned(odd), odd)
    even = torch.randn(1, 64)
    assert aligned(even) is even
