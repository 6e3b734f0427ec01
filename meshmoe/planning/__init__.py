"""Predicts what a mesh would do before it is built, from profiles of machines and recorded routing."""
