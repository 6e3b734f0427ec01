"""Searches for the placement with the lowest predicted cost. `plan.best_plan` is the entry point."""
