"""Benchmarks, simulators, fault injection and test models. Only CLI commands import this package, and only lazily."""
