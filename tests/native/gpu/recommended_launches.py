"""Records the kernels that the recommended models launch on an RTX 3060, for a long prompt and for a decode step.

``python -m tests.native.gpu.recommended_launches`` writes the record that ``test_recommended_launches.py`` checks.

The models are 12 layers of each replica, with the published widths and numbers of experts. The node's own code loads
them, with all experts on the GPU. That computes nothing, so their trunks are neither read nor packed.
"""

import json
import mmap
from collections import Counter
from ctypes import byref, memmove
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple
from unittest import mock

import numpy as np
import torch

from meshmoe.engine.backends.native import weights
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.loaded_model import load_model
from meshmoe.model.formats.tensors import view_as
from meshmoe.native.gpu_model import GpuModel
from meshmoe.native.library import ROW, Kind, WorkspaceTable, library
from meshmoe.native.matrix import Matrix, described
from tests.native.gpu.launch_sizes import ANYWHERE, RecordingGpu, Sketch
from tests.replicas.models import REPLICAS
from tests.replicas.outlines import full_size

RECORD = Path(__file__).with_suffix(".json")

PROMPT_TOKENS = 4096

SKETCHES = {
    "qwen3.8-flash-next": lambda: Sketch(2560, Kind.Q4_K).attention(24, 2, 256).blocks(4, 128, 4, 0).streams(4, 320),
}
"""One attention layer of each model that has kernels of its own and no replica."""

MODELS = (*REPLICAS, *SKETCHES)

_LAYERS = 12
"""Enough for every kind of layer and every weight format of each replica."""

_READ_BYTES_MAX = 1 << 20


class Launch(NamedTuple):
    """``tiles`` is the grid's second dimension, and ``work`` the multiply-adds that were announced."""

    kernel: str
    tiles: int
    work: int


class Rtx3060(RecordingGpu):
    def __init__(self):
        super().__init__(99 << 10, multiprocessors=28)
        self.launches = []

    def _launch(self, kernel, *sizes):
        self.launches.append(Launch(self._names[kernel], sizes[1], self._next_work[-1] if self._next_work else 0))
        return super()._launch(kernel, *sizes)


def launches_of(name):
    """Return the launches of a model's ``prefill`` and of the ``decode`` step after it."""
    gpu = Rtx3060()
    if name in SKETCHES:
        sketch = SKETCHES[name]()
        return _passes(gpu, sketch.load(gpu), sketch.model, first_layer=1)
    replica = REPLICAS[name]
    replica = replace(replica, published=replica.published._replace(layers=_LAYERS), encoder=None, assistant=None)
    with TemporaryDirectory() as directory:
        model = _load_without_trunk(full_size(replica, Path(directory)))
        pool = model.stand_in_pool()
    residents = ResidentExperts(model.native, pool)
    residents.refresh()
    on_gpu = GpuModel(gpu, residents.model)
    for expert, stand_in in pool.weights().items():
        assert on_gpu.place(model.native.moe.index(expert.layer), expert.index, stand_in.table)
    return _passes(gpu, on_gpu, residents.model)


def _untouched(size_bytes):
    return np.frombuffer(mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE), np.uint8)


def _load_without_trunk(checkpoint):
    """Load a model whose large trunk matrices are memory that is never touched."""
    read = checkpoint.read_trunk_tensor

    def read_if_small(key, **options):
        spec = checkpoint.trunk_spec(key)
        if spec.size_bytes <= _READ_BYTES_MAX:
            return read(key, **options)
        return view_as(torch.from_numpy(_untouched(spec.size_bytes)), spec)

    def blank(stored, bias, rounded):
        table = described(stored, rounded)[0]
        panels = _untouched(Matrix(table).size_bytes)
        table.panels = panels.ctypes.data
        table.bias = None if bias is None else ANYWHERE
        return Matrix(table, panels)

    def pack_trunk(_files, matrices, bias, rounded, _name=None):
        return [blank(stored, bias, rounded) for stored in matrices]

    with (
        mock.patch.object(checkpoint, "read_trunk_tensor", read_if_small),
        mock.patch.object(weights, "pack_trunk", pack_trunk),
        mock.patch.object(weights, "require_ram"),
    ):
        return load_model(checkpoint, decode="lean")


def _passes(gpu, on_gpu, model, first_layer=0):
    found = {}
    workspace = WorkspaceTable()
    for name, count, position in (("prefill", PROMPT_TOKENS, 0), ("decode", 1, PROMPT_TOKENS)):
        rows = np.zeros(count, ROW)
        for field in ("pages", "cos", "sin", "other_cos", "other_sin"):
            rows[field] = ANYWHERE
        rows["position"] = position + np.arange(count)
        rows["wants_logits"][-1] = 1
        assert library().meshmoe_fit(byref(workspace), byref(model), count, 1)
        memmove(workspace.rows, rows.ctypes.data, rows.nbytes)
        gpu.launches = found[name] = []
        assert on_gpu.run(workspace, first_layer, model.layer_count) == model.layer_count
    library().meshmoe_clear(byref(workspace))
    on_gpu.close()
    return found


def counts_of(launches):
    """Return how often each kernel is launched."""
    return dict(sorted(Counter(launch.kernel for launch in launches).items()))


def main():
    record = {name: {step: counts_of(found) for step, found in launches_of(name).items()} for name in MODELS}
    RECORD.write_text(json.dumps(record, indent=1) + "\n")


if __name__ == "__main__":
    main()
