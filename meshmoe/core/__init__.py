"""Shared basics: ids, errors, units, configuration, files and resource limits. It imports no other meshmoe package."""
