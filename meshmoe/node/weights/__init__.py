"""Transfers weights from peers and from the hub."""
