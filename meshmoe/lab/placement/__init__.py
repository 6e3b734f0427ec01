"""Offline placement analysis: predict what a mesh would do, and compare meshmoe's planner with other policies."""
