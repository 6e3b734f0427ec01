"""Continuous batching: which requests, local or from peers, go into the next forward pass."""
