"""Measurement scripts, run as ``python -m tests.benchmarks.NAME``. pytest collects none of them."""
