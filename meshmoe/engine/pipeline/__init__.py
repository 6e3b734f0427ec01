"""Keeps every stage of a pipeline busy. Nothing here does I/O or reads a clock.

- `times` is the record of what steps take, on a pipeline or on any other route.
- `plan` decides from that how responses are divided into micro-batches, and prompts into chunks.
"""
