"""Reads the files that a request brings along: images, and documents."""
