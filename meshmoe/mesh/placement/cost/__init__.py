"""The cost model: predicts the time of decode steps, prefill and whole requests for a placement and its routes."""
