"""Models with published shapes but no weights, and a GPU that only records the sizes of its launches."""

import mmap
from collections import Counter
from ctypes import CFUNCTYPE, POINTER, addressof, byref, c_int, c_size_t, c_uint, c_uint64, c_void_p, cast, memmove

import numpy as np

from meshmoe.engine.backends.native.compressed import CompressedTable, CompressorTable, ConnectionTable, StreamsTable
from meshmoe.engine.backends.native.gated import BlocksTable
from meshmoe.engine.backends.native.inkling.attention import RelativeTable
from meshmoe.engine.backends.native.inkling.residuals import ResidualsTable
from meshmoe.native.gpu import FUNCTIONS, DriverTable
from meshmoe.native.gpu_model import GpuModel
from meshmoe.native.library import (
    ROW,
    ExpertTable,
    Kind,
    LayerTable,
    MatrixTable,
    Mixer,
    ModelTable,
    QkNorm,
    WorkspaceTable,
    library,
)

STATIC_BYTES = {
    **dict.fromkeys(("norm_row_", "norm_and_score_", "end_recurrence_"), 32),
    "join_row_": 48,
    **dict.fromkeys(("place_index_", "place_group_key_", "average_keys_", "norm_stream_", "gate_ngram_"), 32),
    "read_streams_": 352,
    **dict.fromkeys(("route_", "tile_pairs_"), 4112),
    **dict.fromkeys(("pick_keys_", "pick_blocks_"), 9248),
    **dict.fromkeys(("merge_chunks_", "gate_messages_"), 32),
    "mix_sums_": 544,
    "weigh_block_": 128,
    "attend_floats_": 3104,
    "top_k_": 512,
    "begin_draft_": 128,
    "draw_": 1440,
    "recur_": 32 << 10,
}
"""Upper bounds of the kernels' static shared memory; ``tests/vulkan/test_shared_memory.py`` checks them."""


def static_bytes(name):
    return STATIC_BYTES.get(name.rstrip("0123456789"), 0)


_ZEROS = np.zeros(1 << 20, np.uint8)
ANYWHERE = _ZEROS.ctypes.data


class RecordingGpu:
    """Implements `Device`.

    Attributes:
        most_bytes: The largest launch of each kernel, with its static shared memory.
        work: The multiply-adds that each kernel's launches have announced.
        most_work: The most that one launch of each kernel has announced.
    """

    name = "a recording GPU"

    def __init__(self, shared_bytes, compiled_bytes=0, multiprocessors=40):
        self.most_bytes, self._names, self._pinned = {}, [None], []
        self.work, self.most_work, self._next_work = Counter(), Counter(), []
        self._functions = dict.fromkeys(FUNCTIONS, CFUNCTYPE(c_int)(lambda: 0)) | {
            "launch": CFUNCTYPE(c_int, c_size_t, *[c_uint] * 7)(self._launch),
            "expect_work": CFUNCTYPE(None, c_uint64)(self._next_work.append),
            "allocate": CFUNCTYPE(c_int, POINTER(c_uint64))(self._allocate),
            "pin": CFUNCTYPE(c_int, POINTER(c_uint64), c_size_t)(self._pin),
        }
        self.driver = DriverTable(**{name: cast(one, c_void_p) for name, one in self._functions.items()})
        self.driver.shared_bytes, self.driver.compiled_bytes = shared_bytes, compiled_bytes
        self.driver.multiprocessors = multiprocessors

    def kernels(self, names, _source):
        self._names += [name for name in names if name not in self._names]
        return [self._names.index(name) for name in names]

    def _launch(self, kernel, *sizes):
        name = self._names[kernel]
        work = self._next_work.pop() if self._next_work else 0
        self.work[name] += work
        self.most_work[name] = max(self.most_work[name], work)
        self.most_bytes[name] = max(self.most_bytes.get(name, 0), static_bytes(name) + sizes[-1])
        return 0

    def _allocate(self, address):
        address[0] = 1 << 40
        return 0

    def _pin(self, address, size_bytes):
        self._pinned.append(np.frombuffer(mmap.mmap(-1, size_bytes), np.uint8))
        address[0] = self._pinned[-1].ctypes.data
        return 0


class Sketch:
    """A model's tables, in which all layers are alike. Each method adds a part to the layer, and returns the sketch."""

    def __init__(self, hidden, kind):
        self.hidden, self.kind, self._kept = hidden, kind, []
        self.layer = LayerTable(moe=-1, in_norm=ANYWHERE, post_norm=ANYWHERE, mixer=Mixer.NONE)
        self.model = ModelTable(hidden=hidden, dtype=Kind.BF16, kv_dtype=Kind.BF16, head=self._matrix(8192))
        self.expert = None

    def _matrix(self, outputs, inputs=None, kind=None):
        kind = self.kind if kind is None else kind
        return MatrixTable(ANYWHERE, panel_bytes=16, kind=kind, outputs=outputs, inputs=inputs or self.hidden, group=64)

    def _address(self, table):
        self._kept.append(table)
        return addressof(table)

    def _mlp(self, width):
        return ExpertTable(self._matrix(width), self._matrix(width), self._matrix(self.hidden, width))

    def _heads(self, mixer, heads, kv_heads, head_dim, value_dim):
        layer = self.layer
        layer.mixer, layer.heads, layer.kv_heads = mixer, heads, kv_heads
        layer.head_dim, layer.value_dim = head_dim, value_dim
        layer.q = self._matrix((kv_heads if mixer == Mixer.RECURRENT else heads) * head_dim)
        layer.k = self._matrix(kv_heads * head_dim)
        layer.v = self._matrix((heads if mixer == Mixer.RECURRENT else kv_heads) * value_dim)
        layer.o = self._matrix(self.hidden, heads * value_dim)
        return self

    def attention(self, heads, kv_heads, head_dim, qk_norm=QkNorm.NONE):
        self.model.qk_norm = qk_norm
        return self._heads(Mixer.ATTENTION, heads, kv_heads, head_dim, head_dim)

    def latent(self, heads, query_rank):
        layer = self._heads(Mixer.LATENT, heads, 1, 576, 512).layer
        layer.q_in, layer.q = self._matrix(query_rank), self._matrix(heads * 192, query_rank)
        layer.v, layer.o = MatrixTable(), self._matrix(self.hidden, heads * 128)
        layer.w_uk = self._address((MatrixTable * heads)(*[self._matrix(512, 128)] * heads))
        layer.w_uv = self._address((MatrixTable * heads)(*[self._matrix(128, 512)] * heads))
        return self

    def indexer(self, heads, dim):
        layer = self.layer
        layer.decay, layer.beta, layer.window = self._matrix(dim), self._matrix(heads), 2048
        layer.gate = self._matrix(heads * dim, layer.q_in.outputs)
        return self

    def pooled(self, rate):
        index = CompressorTable(self.layer.decay, self.layer.decay, ANYWHERE)
        self.layer.compressed = self._address(CompressedTable(index=index, rate=rate, span=rate))
        return self

    def blocks(self, groups, dim, rate=128, near=1):
        blocks = BlocksTable(self._matrix(groups * dim), self._matrix(dim), rate=rate, picks=2048 // rate, near=near)
        self.layer.blocks = self._address(blocks)
        return self

    def streams(self, count, rank=0):
        """Add hyper-connections, which are gated if they have a rank."""
        wide = count * self.hidden
        connection = ConnectionTable(self._matrix(count * (count + 2), wide, Kind.F32))
        if rank:
            connection = ConnectionTable(self._matrix(rank, wide), self._matrix(wide, rank), self._matrix(count, wide))
        self.layer.streams = self._address(StreamsTable(connection, connection, connection, count))
        return self

    def residuals(self):
        """Add attention residuals, and to the attention a relative position bias."""
        layer = self.layer
        relative = RelativeTable(self._matrix(16 * layer.heads), self._matrix(layer.heads), size=16, extent=1024)
        layer.relative = self._address(relative)
        layer.residuals = self._address(ResidualsTable(visits=1))
        layer.gate = layer.q
        layer.tap_count = 4
        self.model.sum_count = 3
        self.model.block_layers = 1
        return self

    def recurrent(self, heads, kv_heads, head_dim, value_dim, norm_group):
        layer = self._heads(Mixer.RECURRENT, heads, kv_heads, head_dim, value_dim).layer
        layer.gate, layer.decay, layer.beta = self._matrix(heads * value_dim), self._matrix(heads), self._matrix(heads)
        layer.tap_count, layer.norm_group = 4, norm_group
        return self

    def dense(self, width):
        self.layer.dense = self._mlp(width)
        return self

    def experts(self, count, top_k, width, router=Kind.F32, normed=False):
        layer, self.expert = self.layer, self._mlp(width)
        layer.moe, layer.expert_count, layer.top_k, self.model.top_k = 0, count, top_k, top_k
        layer.router, layer.experts_out_norm = self._matrix(count, kind=router), ANYWHERE * normed
        layer.experts = self._address((c_void_p * count)(*[addressof(self.expert)] * count))
        return self

    def load(self, gpu):
        """Put the last of two layers on a GPU. The first would read embeddings."""
        self.model.layers, self.model.layer_count = self._address((LayerTable * 2)(self.layer, self.layer)), 2
        on_gpu = GpuModel(gpu, self.model, range(1, 2))
        for index in range(self.layer.expert_count):
            assert on_gpu.place(1, index, self.expert)
        return on_gpu

    def run(self, gpu, passes):
        """Launch passes of one sequence, given as their numbers of rows and their first positions."""
        on_gpu, workspace = self.load(gpu), WorkspaceTable()
        for count, position in passes:
            rows = np.zeros(count, ROW)
            rows["pages"], rows["position"], rows["wants_logits"][-16:] = ANYWHERE, position + np.arange(count), 1
            assert library().meshmoe_fit(byref(workspace), byref(self.model), count, 16)
            memmove(workspace.rows, rows.ctypes.data, rows.nbytes)
            assert on_gpu.run(workspace, 1, 2) == 2
        library().meshmoe_clear(byref(workspace))
        on_gpu.close()
