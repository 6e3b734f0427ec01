"""Decides which layers and experts each node should hold, and which holder serves a call. It does no I/O."""
