"""Checks the tokens that a GPU samples against those of the C library."""

from __future__ import annotations

import math
from ctypes import addressof, byref, c_char, c_int32
from itertools import product

import numpy as np
import torch

from meshmoe.engine.generation import SamplingParams
from meshmoe.engine.sampling.sampler import Sampler
from meshmoe.native.gpu_model import GpuModel
from meshmoe.native.library import ROW, LayerTable, ModelTable, WorkspaceTable, library
from meshmoe.native.matrix import pack, plain_matrix

KINDS = 16


class Head:
    """A model without layers, whose logits after token i are row i of the given ``[KINDS, V]`` ones."""

    def __init__(self, logits, gpu):
        self._kept = pack(plain_matrix(torch.eye(KINDS))), pack(plain_matrix(logits.T.contiguous()))
        self._norm = torch.full((KINDS,), KINDS**-0.5)
        self._layers = (LayerTable * 1)()
        self._model = ModelTable(hidden=KINDS, embedding_scale=1.0, norm=self._norm.data_ptr())
        self._model.embedding = self._kept[0].table
        self._model.head = self._kept[1].table
        self._model.layers = addressof(self._layers)
        self._gpu = GpuModel(gpu, self._model)

    def tokens(self, kinds, samplings, *, on_gpu):
        workspace = WorkspaceTable()
        assert library().meshmoe_fit(byref(workspace), byref(self._model), len(kinds), len(kinds))
        pages = np.zeros(1, np.int64)
        rows = np.frombuffer((c_char * (len(kinds) * np.dtype(ROW).itemsize)).from_address(workspace.rows), ROW)
        rows["pages"] = pages.ctypes.data
        rows["token"] = kinds
        rows["wants_logits"] = 1
        workspace.sampling = b"".join(samplings)
        if on_gpu:
            assert self._gpu.run(workspace, 0, 0) == 0
        else:
            assert library().meshmoe_run(byref(self._model), byref(workspace), 0, 0) == 0
        found = (c_int32 * len(kinds)).from_address(workspace.tokens)[:]
        library().meshmoe_clear(byref(workspace))
        return found


def varied_logits(size):
    """Flat and peaked rows, and some with many equal logits."""
    rng = np.random.default_rng(size)
    logits = rng.standard_normal((KINDS, size), np.float32) * np.tile(np.float32([0.1, 1, 4, 12]), 4)[:, None]
    logits[4:8] = logits[4:8].round()
    logits[8, 9:] = -1e4
    return torch.from_numpy(logits)


def varied_samplings(size, seed):
    filters = product([0.0, 0.2, 1.3], [0, 1, 20, 700], [1e-6, 0.47, 0.95, 1.0], [0.0, 0.05])
    for at, (temperature, top_k, top_p, min_p) in enumerate(filters):
        settings = {"temperature": temperature, "top_k": top_k, "top_p": top_p, "min_p": min_p, "seed": seed + at}
        if at % 3:
            yield Sampler(SamplingParams(**settings), ()).describe()
            continue
        bias = ((1, 5.0), (size - 1, 2.5))
        params = SamplingParams(**settings, repetition_penalty=1.3, presence_penalty=0.5, logit_bias=bias)
        yield Sampler(params, range(0, size, 7), never=(0, 2)).describe([1, 3, 3])


def check_sampling(gpu, size, turns=1):
    head = Head(varied_logits(size), gpu)
    for turn in range(turns):
        samplings = list(varied_samplings(size, 1000 * turn))
        kinds = np.random.default_rng(turn).integers(KINDS, size=len(samplings))
        expected = head.tokens(kinds, samplings, on_gpu=False)
        assert min(expected) >= 0 and len(set(expected)) > min(size, KINDS) // 2
        assert head.tokens(kinds, samplings, on_gpu=True) == expected


def check_close_cases(gpu):
    """With four equal logits, top-p's limit of one half falls exactly before the third. One row is damaged."""
    logits = torch.full((KINDS, 300), -100.0)
    logits[:, [5, 50, 150, 299]] = 0.0
    samplings = [Sampler(SamplingParams(temperature=1.0, top_p=0.5, seed=seed), ()).describe() for seed in range(32)]
    head = Head(logits, gpu)
    found = head.tokens([0] * 32, samplings, on_gpu=True)
    assert found == head.tokens([0] * 32, samplings, on_gpu=False)
    assert set(found) == {5, 50}
    logits[:, 7] = math.nan
    assert Head(logits, gpu).tokens([0], samplings[:1], on_gpu=True) == [-1]
