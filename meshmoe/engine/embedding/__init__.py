"""Runs embedding and reranking models on this node's CPU.

These models run on the CPU, in float32, with their weights in the stored format. They use torch's attention and
activation functions, so the last bits of a vector can differ between machines and batches. A request is computed in
small batches that take turns with other requests, so a query does not wait for a large collection. On Linux and Windows
that work has a lower priority than generation.

Pooling, dense projections and normalization come from ``modules.json``. llama.cpp's converter drops a layer of BERT
cross-encoders, so those GGUF files are refused.
"""

from meshmoe.engine.embedding.embedder import Embedder, Embeddings, Scores, memory_needed
from meshmoe.model.embedding.files import kind_of

__all__ = ["Embedder", "Embeddings", "Scores", "kind_of", "memory_needed"]
