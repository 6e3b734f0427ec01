"""Embedding and reranking models on disk, in safetensors or GGUF."""
