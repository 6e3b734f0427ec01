"""GGUF files: their metadata, tensor names and tokenizers, mapped to those of transformers."""
