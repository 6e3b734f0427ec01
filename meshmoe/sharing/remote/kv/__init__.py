"""Copies KV blocks between nodes. `meshmoe.remote.kv.exchange` explains how the parts work together."""
