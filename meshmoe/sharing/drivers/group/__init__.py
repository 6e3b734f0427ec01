"""Drives groups (`driver`): timing links, leading, following and status."""
