"""Drives a node's table of models (`meshmoe.mesh.table`): loads them, measures their memory, and holds requests."""
