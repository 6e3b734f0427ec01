"""The compute thread, and the prioritized jobs that run on it."""
