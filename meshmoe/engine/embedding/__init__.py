"""Runs embedding and reranking models on this node's CPU."""

from meshmoe.engine.embedding.embedder import Embedder, Embeddings, Scores, memory_needed
from meshmoe.model.embedding.files import kind_of

__all__ = ["Embedder", "Embeddings", "Scores", "kind_of", "memory_needed"]
