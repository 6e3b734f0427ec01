"""Emulated hardware for tests: a GPU and network links."""
