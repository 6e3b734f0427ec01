"""Networks that turn an input into vectors: vision encoders, and embedding and reranking models."""
