"""Benchmarks, simulators, fault injection and test models. Only the commands import this package."""
