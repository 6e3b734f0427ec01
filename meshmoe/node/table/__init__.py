"""Drives a node's table of models (`meshmoe.mesh.table`): gives each a runner, and holds requests."""
