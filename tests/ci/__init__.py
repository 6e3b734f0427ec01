"""Builds of the C library for checks that take minutes."""
