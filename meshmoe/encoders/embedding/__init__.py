"""Runs embedding and reranking models on this node.

The common families (`families`) run on the native encoder layers, on a GPU or the CPU, and their vectors have the same
bits on every machine and in any batch. The others run in transformers on the CPU, where the last bits can differ.

A request is computed in small batches that alternate with other requests, so a query does not wait for a large
collection. Small requests share a batch. On Linux and Windows that work has a lower priority than generation.

Pooling, dense projections and normalization come from ``modules.json``. llama.cpp's converter drops a layer of BERT
cross-encoders, so those GGUF files are refused.
"""

from meshmoe.encoders.embedding.embedder import Embedder, Embeddings, Scores, memory_needed
from meshmoe.encoders.embedding_files.files import kind_of

__all__ = ["Embedder", "Embeddings", "Scores", "kind_of", "memory_needed"]
