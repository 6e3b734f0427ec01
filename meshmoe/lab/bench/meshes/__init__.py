"""Benchmarks of how much faster several real nodes make one request."""
