"""The transformers backend: runs the model families that the C library does not implement."""
