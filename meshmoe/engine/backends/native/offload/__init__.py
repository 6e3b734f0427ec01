"""Decides which experts a GPU keeps when it is smaller than the model. The others are offloaded to the CPU."""
