"""Models for tests and benchmarks: tiny ones, large random ones, and a list of published ones."""
