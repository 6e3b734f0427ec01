"""The kernels that are compiled while a model loads are the ones that its GPU will ask for."""

import pytest
import torch

from meshmoe.engine import loaded_model
from meshmoe.engine.backends.native import compiling
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.cuda import CudaGpu
from meshmoe.native.gpu_model import GpuModel
from meshmoe.native.gpu_sources import PROBE_SOURCE
from tests.model.store.stores import small_gguf
from tests.native.gpu.launch_sizes import RecordingGpu


class _Gpu(RecordingGpu, CudaGpu):
    kind = "sm_86"
    integrated = False

    def __init__(self):
        super().__init__(99 << 10)
        self.sources = {PROBE_SOURCE}

    def kernels(self, names, source):
        self.sources.add(source)
        return super().kernels(names, source)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_exactly_the_sources_that_are_used_are_compiled_ahead(dtype, tmp_path, monkeypatch):
    ahead = []
    monkeypatch.setattr(compiling, "compile_ahead", lambda sources, _: ahead.extend(sources))
    gpu = _Gpu()
    model = loaded_model.load_model(
        Checkpoint.open(small_gguf(tmp_path / "m.gguf", "Q4_0", layers=2)), dtype, device=gpu
    )
    pool = model.stand_in_pool()
    residents = ResidentExperts(model.native, pool)
    on_gpu = GpuModel(gpu, residents.model)
    for expert, weights in pool.weights().items():
        on_gpu.place(expert.layer, expert.index, weights.table)
    on_gpu.close()
    assert set(ahead) == gpu.sources
    assert any("QUANTIZED" in source for source in ahead)
    assert any("PREFILL_KERNELS" in source for source in ahead) == (dtype == torch.bfloat16)
