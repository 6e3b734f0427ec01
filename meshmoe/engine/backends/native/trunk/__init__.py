"""Keeps in memory only the trunk of the layers that a node computes."""
