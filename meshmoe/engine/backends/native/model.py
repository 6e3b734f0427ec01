"""Converts a transformers model into the tables and packed weights that the C library computes with.

A family is described by a few settings (`meshmoe.engine.backends.native.families`). Everything else is found in the
model's modules, by attribute names that the families share. A model that is not listed there, or that uses something
the library lacks, runs on the transformers backend instead.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from ctypes import addressof, byref
from fractions import Fraction
from math import sqrt
from typing import Any

import torch

from meshmoe.engine.backends.native.block_layout import block_layout
from meshmoe.engine.backends.native.compressed import StreamsTable, block_entries, block_numbers, by_token, stream_count
from meshmoe.engine.backends.native.families import FAMILIES, activation_of, describe, round_parameters, value_of
from meshmoe.engine.backends.native.gated import BlocksTable, index_numbers
from meshmoe.engine.backends.native.inkling.residuals import describe_residuals, visits_of
from meshmoe.engine.backends.native.layers import LAYER_INPUT_SHARE, QUERY_NORMS, LayerReader, part
from meshmoe.engine.backends.native.rope import attention_scale
from meshmoe.engine.backends.native.weights import (
    RopeTables,
    TrunkShapes,
    TrunkWeights,
    UnsupportedModelError,
    cache_bytes,
    require,
)
from meshmoe.engine.backends.transformers.model import CacheTraits
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS
from meshmoe.engine.kvcache.layout import BlockLayout, layer_mask
from meshmoe.model.architecture import ExpertsModule
from meshmoe.native.key_factors import key_factors
from meshmoe.native.library import Kind, LayerTable, Mixer, ModelTable, Norm, QkNorm, library
from meshmoe.native.matrix import PANEL, Matrix, StoredMatrix
from meshmoe.native.packed_files import PackedFiles
from meshmoe.native.packed_format import MappedFile

_EXPERTS_MAX = 1024
"""The most experts per layer that the library's routers support."""

_NUMBERS = {torch.float32: Kind.F32, torch.float16: Kind.F16, torch.bfloat16: Kind.BF16}
"""The dtypes that hidden states and the KV cache may have."""

_LINE_BYTES = 64


class NativeModel:
    """A model's trunk (everything but the routed experts), packed for the C library.

    It is read-only, so several engines may share it. Each engine has its own table of experts
    (`meshmoe.engine.backends.native.backend`).

    Attributes:
        table: The model's description for the library.
        layers: The description of each layer.
        dtype: The dtype of hidden states and of the KV cache.
        positions: The RoPE tables.
        moe: For each layer, its index among the MoE layers; -1 for a dense layer.
        gpu_unsupported: The feature of this model that GPUs cannot compute, in words; empty if there is none.
        tied: Layers that need more from the previous layer than its hidden state, so one node must compute both.
        loop: The layers that a token passes through several times; empty if there are none.
        visits: For each layer, how often a token passes through it.
        shares_kv: Whether some layers read the KV cache of earlier ones, so that one GPU has to compute all layers.
        pooled_tokens: The tokens of a block whose index key has the RoPE position of the first (Qwen4); otherwise 1.
        top_k: The most experts that a token is routed to in any layer.
        hidden: Number of values per token that pass from one layer to the next.
        between: Name of the workspace buffer that holds those values.
        expert_hidden: Size of the experts' inputs and outputs.
        vocabulary: Number of rows of the embedding.
        logits: Number of outputs of the head.
        cache: The size and properties of the KV cache.
        block_bytes: KV cache size of one block of tokens.
        token_bytes: KV cache size of one token.
        block_layout, state_layout: The layers' pages in a block, and in a recurrent state.
        state_bytes: Size of one sequence's recurrent state, which does not depend on its length.
        kv_layer_bytes: Each layer's size in a block and a recurrent state together.
        token_trunk_bytes: Trunk weights that are read for each token. Embeddings count only if tied to the head.
        table_bytes: The size of the other weights: embeddings, of which a token reads one row.
        head_bytes: The size of what a token reads outside of the layers.
        layer_bytes: The size of each layer's trunk.
        ram_bytes: The size of the matrices that are not mapped from files, and so always take RAM.
        mapped_files: The files that the others are mapped from.
    """

    def __init__(
        self,
        trunk: Any,
        experts: tuple[ExpertsModule, ...],
        dtype: torch.dtype,
        quantized: Mapping[str, StoredMatrix],
        rounded: Kind | None = None,
        kv_dtype: Kind | None = None,
        files: PackedFiles | None = None,
        on_shapes: Callable[[ModelTable, Sequence[LayerTable]], None] | None = None,
    ) -> None:
        """Pack a trunk. Packed weights are removed from its modules.

        Args:
            trunk: The causal language model without its routed experts.
            experts: Its MoE layers.
            dtype: The compute dtype.
            quantized: The quantized matrices, which the modules do not hold, by parameter name.
            rounded: The format to quantize float matrices to, if any. Routers, norms and biases are never quantized.
            kv_dtype: ``Q8_0`` to quantize the KV cache; None for float32 in that `dtype`, and otherwise 16-bit codes.
            files: Where to map the packed matrices from, so that `release_pages` frees them; None to keep them in RAM.
            on_shapes: Called before anything is packed, with tables that have the shapes but no weights.

        Raises:
            UnsupportedModelError: The family is unknown, or this model uses something that the library lacks.
            ValueError: The configuration or the weights are invalid.
            CapacityError: The matrices that cannot be mapped do not fit in RAM.
        """
        config = trunk.config
        model = trunk.model if hasattr(trunk, "model") else None
        family = FAMILIES.get(config.model_type)
        if family is None or model is None:
            raise UnsupportedModelError(f"the family {config.model_type} is not implemented")
        require(dtype in _NUMBERS, f"dtype {dtype}")
        activation = activation_of(config)
        if activation is None:
            raise UnsupportedModelError(f"the activation {config.hidden_act}")
        require(
            max(layer.n_experts for layer in experts) <= _EXPERTS_MAX, f"layers of more than {_EXPERTS_MAX} experts"
        )
        round_parameters(family, trunk, dtype)
        self.dtype = dtype
        self.positions = RopeTables(config, part(model, "rotary_emb", "pos_emb"), dtype)
        table = self.table = ModelTable(dtype=_NUMBERS[dtype], activation=activation)
        table.kv_dtype = _NUMBERS[dtype] if kv_dtype is None else kv_dtype
        table.hidden = config.hidden_size
        table.layer_count = len(model.layers)
        norm = part(model, "norm", "norm_f", "embedding_norm")
        embedding = trunk.get_input_embeddings()
        centred = type(norm).__name__.endswith("LayerNorm")
        if norm is None:
            table.norm_kind = Norm.NONE
        else:
            table.norm_kind = Norm.LAYER if centred else Norm.RMS
        table.norm_eps = table.qk_norm_eps = part(norm, "variance_epsilon", "eps") or getattr(
            config, "rms_norm_eps", 1e-5
        )
        added_norm = part(model.layers[0], "post_feedforward_layernorm")
        table.out_norm_eps = part(added_norm, "variance_epsilon", "eps") or table.norm_eps
        table.clip_qkv = getattr(config, "clip_qkv", None) or 0.0
        # The module rounds this factor to the dtype before it multiplies.
        scale = part(embedding, "scalar_embed_scale") or getattr(config, "embedding_multiplier", 1.0)
        table.embedding_scale = float(torch.tensor(scale).to(dtype))
        if value_of(config, family.scaled_embedding):
            table.embedding_scale = sqrt(config.hidden_size)
        table.embedding_normed = hasattr(embedding, "embed_norm")
        table.logit_cap = getattr(config, "final_logit_softcapping", None) or 0.0
        table.soft_cap = getattr(config, "attn_logit_softcapping", None) or 0.0
        describe(family, config, table, dense=experts[0].kind == "slices")
        self._describe_attention(model, whole=family.whole_norm)
        ordinals = {id(layer.parent): layer for layer in experts}
        # A dry run finds unsupported parts while the modules still have their weights.
        dry_run = LayerReader(TrunkShapes(trunk), config, family, self.positions, model)
        shapes = [dry_run.read(block, ordinals) for block in model.layers]
        if on_shapes is not None:
            on_shapes(table, shapes)
        weights = self._weights = TrunkWeights(trunk, quantized, rounded, files)
        reader = LayerReader(weights, config, family, self.positions, model)
        self.layers = (LayerTable * len(model.layers))(*(reader.read(block, ordinals) for block in model.layers))
        table.layers = addressof(self.layers)
        if self.layers[0].residuals:
            describe_residuals(table, weights, config, model)
        self.loop = range(table.loop_begin, table.loop_end)
        self.visits = [visits_of(layer) for layer in self.layers]
        if table.kv_dtype != Kind.F32:
            self._balance_keys()
        self.block_bytes = 0
        self.state_bytes = 0
        for layer in self.layers:
            layer.cache_at = self.block_bytes
            layer.state_at = self.state_bytes
            if table.kv_dtype == Kind.Q8_0 and (layer.compressed or layer.blocks):
                raise ValueError("the KV cache of sparse attention cannot be stored in q8_0: omit --kv-cache-type")
            self.block_bytes += visits_of(layer) * self._layer_block_bytes(layer)
            if layer.mixer == Mixer.RECURRENT or layer.compressed or layer.residuals:
                self.state_bytes += -(-library().meshmoe_state_bytes(byref(layer)) // _LINE_BYTES) * _LINE_BYTES
        # Blocks also identify cached prefixes, so a model with only recurrent layers needs some too.
        self.block_bytes = self.block_bytes or BLOCK_TOKENS * _LINE_BYTES
        self.token_bytes = self.block_bytes // BLOCK_TOKENS
        self.block_layout = block_layout(self.layers, self.block_bytes)
        # A snapshot leaves the buffers for rolling back unwritten.
        self.state_layout = BlockLayout([*(layer.state_at for layer in self.layers), self.state_bytes], gaps=True)
        self.kv_layer_bytes = [
            self.block_layout.page_bytes(at) + self.state_layout.page_bytes(at) for at in range(len(self.layers))
        ]
        for layer, source in zip(self.layers, self.block_layout.sources, strict=True):
            layer.cache_table = source
        self.moe = [int(layer.moe) for layer in self.layers]
        self.expert_hidden = int(getattr(config, "moe_latent_size", None) or table.hidden)
        sparse_layers = {
            at: layer for at, layer in enumerate(self.layers) if layer.mixer == Mixer.LATENT and layer.window
        }
        streams = table.sum_count or stream_count(self.layers[0])
        self.pooled_tokens = max(_pooled_rates(list(self.layers)), default=1)
        self.gpu_unsupported = _unsupported_on_gpus(table, list(self.layers))
        self.tied = {at for at, layer in sparse_layers.items() if not layer.decay.outputs}
        if any(at - 1 not in sparse_layers for at in self.tied):
            raise ValueError("config.json: indexer_types has a shared layer that does not follow a sparse one")
        # Some early layers need the token ids, and only the node that computes layer 0 receives those.
        self.tied |= set(range(1, max((at for at, layer in enumerate(self.layers) if by_token(layer)), default=0) + 1))
        self.tied |= set(self.loop[1:])
        self.shares_kv = any(layer.kv_distance for layer in self.layers)
        for at, layer in enumerate(self.layers):
            self.tied |= set(range(at - layer.kv_distance + 1, at + 1))
        if self.layers[0].per_layer.up.outputs:
            self.tied |= set(range(1, len(self.layers)))
        for layer in self.layers:  # the library does not check this
            if layer.moe >= 0 and not 0 < layer.top_k <= (count := experts[layer.moe].n_experts):
                raise ValueError(f"config.json routes a token to {layer.top_k} experts, but a layer has only {count}")
        self.top_k = table.top_k = max(int(layer.top_k) for layer in self.layers)
        table.norm = weights.norm(norm)
        table.norm_bias = weights.numbers(norm, "bias")
        tied = weights.is_tied(trunk.lm_head, embedding) and getattr(trunk.lm_head, "bias", None) is None
        before = weights.size_bytes
        table.embedding = weights.matrix(embedding)
        embedding_bytes = weights.size_bytes - before
        lookup_bytes = self._read_layer_embedding(config, part(model, "embed_tokens_per_layer"))
        table.head = table.embedding if tied else weights.matrix(trunk.lm_head)
        table.head.factor /= getattr(config, "logits_scaling", 1.0)
        table.head.factor *= value_of(config, family.logit_scale)
        weights.release()
        self.hidden = table.hidden * streams
        self.between = "streams" if streams > 1 else "x"
        self.vocabulary = table.embedding.outputs
        self.logits = table.head.outputs
        self.cache = CacheTraits(
            stock=True,
            chunks=True,
            token_bytes=self.token_bytes,
            fixed_bytes=self.state_bytes,
            switch_tokens=self.positions.switch_tokens,
        )
        self.token_trunk_bytes = weights.size_bytes - lookup_bytes - (0 if tied else embedding_bytes)
        self.table_bytes = weights.size_bytes - self.token_trunk_bytes
        self.layer_bytes = [sum(matrix.size_bytes for matrix in group) for group in weights.groups[: len(self.layers)]]
        self.head_bytes = self.token_trunk_bytes - sum(self.layer_bytes)
        for at in self.loop:
            self.token_trunk_bytes += (self.visits[at] - 1) * self.layer_bytes[at]
        self.ram_bytes = weights.ram_bytes
        mapped = (MappedFile.of(matrix) for group in weights.groups for matrix in group)
        self.mapped_files = [file for file in dict.fromkeys(mapped) if file is not None]

    def kv_share(self, layers: range) -> Fraction:
        """Return the share of the KV cache's size for which a GPU with these layers needs memory.

        Blocks and recurrent states divide that size in a proportion that changes, so the larger share counts.
        """
        mask = layer_mask(layers.start, layers.stop)
        return max(layout.budget_share(mask) for layout in (self.block_layout, self.state_layout))

    def matrices_of(self, layer: int) -> Sequence[Matrix]:
        """Return the packed matrices of a layer's trunk."""
        return self._weights.groups[layer]

    def release_pages(self, layer: int) -> None:
        """Free the RAM of a layer's matrices if they are mapped from files. The CPU reads them again on demand.

        The number after the last layer's stands for the head and the embeddings.
        """
        for matrix in self._weights.groups[layer]:
            matrix.release_pages()

    def release_all_pages(self) -> None:
        """Call `release_pages` for all layers and the head."""
        for layer in range(len(self.layers) + 1):
            self.release_pages(layer)

    def _balance_keys(self) -> None:
        """Set the `key_factors` of attention layers. A layer that reads another's KV cache has that layer's."""
        for at, layer in enumerate(self.layers):
            if layer.kv_distance:
                layer.key_factors = self.layers[at - layer.kv_distance].key_factors
            elif layer.mixer == Mixer.ATTENTION:
                factors = key_factors(layer, QkNorm(self.table.qk_norm))
                layer.key_factors = None if factors is None else self._weights.keep(torch.from_numpy(factors))

    def _layer_block_bytes(self, layer: LayerTable) -> int:
        """Return a layer's share of one KV block: its keys and values, compressed entries, and the indexer's keys."""
        size_bytes = cache_bytes(layer, Kind(self.table.kv_dtype))
        if layer.compressed:
            size_bytes += size_bytes // BLOCK_TOKENS * block_entries(layer)
            index = block_numbers(layer)
        elif layer.blocks:
            index = index_numbers(layer)
        else:
            index = BLOCK_TOKENS * layer.decay.outputs if layer.mixer == Mixer.LATENT else 0
        return size_bytes + index * self.dtype.itemsize

    def _read_layer_embedding(self, config: Any, module: Any) -> int:
        """Pack the table of per-layer embeddings, if the model has one. Returns its size in bytes."""
        if module is None:
            return 0
        table = self.table
        before = self._weights.size_bytes
        table.layer_embedding = self._weights.matrix(module)
        table.layer_embedding_scale = module.scalar_embed_scale * LAYER_INPUT_SHARE
        table.pad_token = config.pad_token_id or 0
        return self._weights.size_bytes - before

    def _describe_attention(self, model: Any, *, whole: bool) -> None:
        """Fill in the settings that all attention layers share."""
        table = self.table
        for attention in (part(block, "self_attn", "mixer") for block in model.layers):
            norm = part(attention, "kv_a_layernorm", *QUERY_NORMS)
            if hasattr(attention, "scaling"):
                table.attention_scale = attention_scale(attention)
            if norm is None:
                continue
            table.qk_norm_eps = part(norm, "variance_epsilon", "eps")
            if not hasattr(attention, "kv_a_layernorm"):
                whole = whole or (hasattr(norm, "weight") and norm.weight.shape[0] != attention.head_dim)
                last = hasattr(attention, "query_layernorm")
                if last:
                    table.qk_norm = QkNorm.ROTATED
                else:
                    table.qk_norm = QkNorm.WHOLE if whole else QkNorm.HEAD
            return


def _pooled_rates(layers: Sequence[LayerTable]) -> set[int]:
    """Return the block sizes of the indexers that average their keys."""
    indexers = (BlocksTable.from_address(layer.blocks) for layer in layers if layer.blocks)
    return {indexer.rate for indexer in indexers if not indexer.near}


def _unsupported_on_gpus(table: ModelTable, layers: Sequence[LayerTable]) -> str:
    """Return the first feature of a model that GPUs cannot compute, in words; empty if there is none."""
    latent = [layer for layer in layers if layer.mixer == Mixer.LATENT]
    streams = [StreamsTable.from_address(layer.streams) for layer in layers if layer.streams]
    rates = _pooled_rates(layers)
    pools_keys = any(layer.compressed for layer in latent)
    lacking = {
        "compressed attention": any(layer.mixer == Mixer.COMPRESSED for layer in layers),
        "scalable softmax": any(layer.query_scales for layer in layers),
        "gated latent attention": any(layer.v.outputs for layer in latent),
        "hyper-connections that do not mix their streams": any(one.magnitude for one in streams),
        "hyper-connections of this size": any(one.count < 2 or table.hidden % PANEL for one in streams),
        "indexers with several block sizes or RoPE tables": len(rates) > 1
        or (bool(rates) and any(layer.rotary for layer in layers)),
        "pooled index keys with RoPE": pools_keys and any(layer.rotary_dim for layer in latent),
        "pooled index keys that layers share": pools_keys and not all(layer.compressed for layer in latent),
        "sparse attention in q8_0": table.kv_dtype == Kind.Q8_0 and any(layer.window for layer in latent),
    }
    return next((what for what, has in lacking.items() if has), "")
