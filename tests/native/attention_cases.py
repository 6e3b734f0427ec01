"""Inputs for integer attention in several shapes."""

from __future__ import annotations

from ctypes import addressof, byref, c_float
from dataclasses import dataclass

import numpy as np
import torch

from meshmoe.engine.backends.native.weights import cache_bytes
from meshmoe.native import reference
from meshmoe.native.gpu import GpuMemory
from meshmoe.native.gpu_model import GpuModel
from meshmoe.native.library import (
    ROW,
    Kind,
    LayerTable,
    MatrixTable,
    Mixer,
    ModelTable,
    WorkspaceTable,
    library,
)
from meshmoe.native.matrix import pack, plain_matrix
from meshmoe.native.reference_codes import integer_attention

TOKENS = 288
CUTS = (61, 1, 65, 1, 1, 142, 16, 1)
"""Prefill and decode on both sides of a chunk's end."""
EPS = 1e-6


@dataclass
class Attention:
    """One attention layer whose projections only select from its input, so that a test chooses q, k and v."""

    head_dim: int
    value_dim: int
    heads: int = 2
    kv_heads: int = 1
    latent: bool = False
    kv_dtype: Kind = Kind.BF16
    window: int = 0
    soft_cap: float = 0.0
    sinks: np.ndarray | None = None
    factors: np.ndarray | None = None

    def inputs(self, kind="normal"):
        """Return q, k and v as ``[tokens, heads, dim]``."""
        random = np.random.default_rng(3)
        shapes = (self.heads, self.head_dim), (self.kv_heads, self.head_dim), (self.kv_heads, self.value_dim)
        q, k, v = (random.normal(size=(TOKENS, *shape)) for shape in shapes)
        v *= np.exp(random.normal(size=(TOKENS, 1, 1)))
        if kind == "outliers":  # peaked weights, numbers beyond float16, and vectors of zeros
            q[..., 3::50] *= 8
            k[..., 3::50] *= 8
            q, k, v = q * 1e-7, k * 1e7, v * 1e9
            q[5], k[7], v[9] = 0, 0, 0
        if kind == "bounds":  # all terms have one sign, and the sums come close to 2^24
            q, k, v = (1 - 0.003 * np.abs(random.normal(size=one.shape)) for one in (q, k, v))
        return [one.astype(np.float32) for one in (q / self.head_dim**0.5, k, v)]

    def seen(self):
        query, key = np.ogrid[:TOKENS, :TOKENS]
        if self.window < 0:
            return (key <= query) & (key >= query // -self.window * -self.window)
        return (key <= query) & (key > query - (self.window or TOKENS))

    def plain(self, q, k, v):
        group, outputs = self.heads // self.kv_heads, []
        if self.latent:
            k = np.concatenate([reference.rms_norm(k[..., : self.value_dim], None, EPS), k[..., self.value_dim :]], -1)
        if self.factors is not None:
            q, k = q * self.factors.repeat(group, 0), k / self.factors
        how = {"seen": self.seen(), "q8_0": self.kv_dtype == Kind.Q8_0, "soft_cap": self.soft_cap}
        for h in range(self.heads):
            values = self.value_dim if self.latent else v[:, h // group]
            sinks = None if self.sinks is None else self.sinks[h].repeat(TOKENS)
            outputs.append(integer_attention(q[:, h], k[:, h // group], values, sinks=sinks, **how))
        return np.stack(outputs, 1)

    def native(self, q, k, v, cuts=CUTS, unwritten=0xFF, gpu=None, threads=None):
        """Return the outputs of the library or of a GPU, and the pages."""
        x = np.concatenate([one.reshape(TOKENS, -1) for one in (q, k, v)], 1)
        wide = 0 if gpu is None else self.heads * self.value_dim  # a GPU's outputs come back in the hidden state
        x = np.pad(x, [(0, 0), (0, wide + -(x.shape[1] + wide) % 16)])
        selections = torch.eye(x.shape[1])[: q[0].size + k[0].size + v[0].size].split([t[0].size for t in (q, k, v)])
        outputs, unit = torch.zeros(x.shape[1], self.heads * self.value_dim), torch.eye(self.value_dim)
        outputs[len(outputs) - wide :, :wide] = torch.eye(wide)
        matrices = [pack(plain_matrix(one)) for one in (*selections, outputs, unit)]
        layer = LayerTable(moe=-1, scale=1, heads=self.heads, kv_heads=self.kv_heads, window=self.window)
        layer.head_dim, layer.value_dim = self.head_dim, self.value_dim
        layer.q, layer.k, layer.v, layer.o, identity = (one.table for one in matrices)
        identities = (MatrixTable * self.heads)(*[identity] * self.heads)
        layer.mixer = Mixer.LATENT if self.latent else Mixer.ATTENTION
        layer.w_uk = layer.w_uv = addressof(identities)
        layer.sinks, layer.key_factors = (one if one is None else one.ctypes.data for one in (self.sinks, self.factors))
        gain = np.full(x.shape[1], 2.0**55, np.float32)  # with an epsilon of its square, the norm changes nothing
        layer.in_norm = gain.ctypes.data
        layers = (LayerTable * 3)(layer, layer, layer)  # the middle one has neither embeddings nor logits
        model = ModelTable(layers=addressof(layers), layer_count=3, hidden=x.shape[1], dtype=Kind.F32)
        model.kv_dtype, model.norm_eps, model.soft_cap = self.kv_dtype, 2.0**110, self.soft_cap
        model.attention_scale, model.qk_norm_eps = 1, EPS
        pages = np.full((TOKENS // 32, cache_bytes(layer, self.kv_dtype)), unwritten, np.uint8)
        table = np.array([page.ctypes.data for page in pages])
        if gpu is not None:
            on_gpu, memory = GpuModel(gpu, model, range(1, 2)), GpuMemory(gpu, pages.nbytes)
            memory.upload(0, pages.ctypes.data, pages.nbytes)
            table += memory.address - table[0]
        rows = np.zeros(TOKENS, ROW)
        rows["pages"], rows["position"] = table.ctypes.data, np.arange(TOKENS)
        b, found = WorkspaceTable(threads=threads), []
        for part in np.split(np.arange(TOKENS), np.cumsum(cuts)[:-1]):
            assert library().meshmoe_fit(byref(b), byref(model), len(part), 0)
            floats(b.rows, rows[part].nbytes // 4)[:] = rows[part].view(np.float32)
            floats(b.x, x[part].size)[:] = x[part].ravel()
            if gpu is not None:
                assert on_gpu.run(b, 1, 2) == 2
                found.append(floats(b.x, x[part].size).reshape(len(part), -1)[:, -wide:].flatten())
                memory.download(0, pages.ctypes.data, pages.nbytes)
                continue
            assert library().meshmoe_run(byref(model), byref(b), 1, 2) == 2
            found.append(floats(b.own[3], len(part) * self.heads * self.value_dim).copy())  # attn_out
        library().meshmoe_clear(byref(b))
        return np.concatenate(found).reshape(TOKENS, self.heads, self.value_dim), pages

    def exact(self, q, k, v):
        """Return the attention of one KV head in float64."""
        scores = q.astype(float).transpose(1, 0, 2) @ k[:, 0].T
        weights = torch.from_numpy(np.where(self.seen(), scores, -np.inf)).softmax(-1).numpy()
        return (weights @ v[:, 0]).transpose(1, 0, 2)


def floats(address, count):
    return np.frombuffer((c_float * count).from_address(address), np.float32)


SHAPES = {
    "groups": {"head_dim": 64, "value_dim": 64, "heads": 6, "kv_heads": 2},
    "odd sizes": {"head_dim": 70, "value_dim": 40, "heads": 1},
    "largest": {"head_dim": 512, "value_dim": 512, "heads": 1},
    "window and sinks": {"head_dim": 16, "value_dim": 16, "window": 50, "sinks": np.float32([9.5, -2])},
    "chunked and capped": {"head_dim": 32, "value_dim": 32, "window": -96, "soft_cap": 2.0},
    "factors": {"head_dim": 8, "value_dim": 8, "heads": 4, "kv_heads": 2, "factors": 2 ** np.tri(2, 8, 2, np.float32)},
    "latent": {"head_dim": 96, "value_dim": 80, "latent": True},
    "latent without RoPE": {"head_dim": 32, "value_dim": 32, "latent": True},
}
