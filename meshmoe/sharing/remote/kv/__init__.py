"""Copies KV blocks between nodes. `meshmoe.sharing.remote.kv.exchange` explains how the parts work together."""
