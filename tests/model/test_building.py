"""Building a model leaves the default dtype of other threads alone, and gives the dtypes that transformers would."""

import pytest
import torch

from meshmoe.lab.models.tiny import DENSE_FAMILIES, TINY_FAMILIES, tiny_config
from meshmoe.model.architecture import Architecture
from meshmoe.model.building import building
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.trunk import load_trunk


def dtypes_of(family):
    architecture = Architecture(tiny_config(family), family)
    with torch.device("meta"):
        model = architecture.model_class._from_config(architecture.config, dtype=torch.bfloat16)
    return {name: tensor.dtype for name, tensor in (*model.named_parameters(), *model.named_buffers())}


@pytest.mark.slow
@pytest.mark.parametrize("family", [*TINY_FAMILIES, *DENSE_FAMILIES])
def test_every_tensor_has_the_dtype_that_transformers_gives_it(family):
    with building():
        ours = dtypes_of(family)
    assert ours == dtypes_of(family)
    assert torch.bfloat16 in ours.values()


def test_loading_never_changes_the_default_dtype_of_the_process(tiny, monkeypatch):
    directory, changes = tiny(dtype=torch.bfloat16), []
    monkeypatch.setattr(torch, "set_default_dtype", changes.append)
    trunk = load_trunk(Checkpoint.open(directory))
    assert changes == []
    assert {parameter.dtype for parameter in trunk.module.parameters()} == {torch.bfloat16}


def test_transformers_downloads_no_kernels(tiny):
    assert not load_trunk(Checkpoint.open(tiny("qwen3_next"))).module.use_kernels
