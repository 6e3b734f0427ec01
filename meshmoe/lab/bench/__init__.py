"""Benchmarks: the native backend against memory bandwidth, transformers and llama.cpp, and meshes under load."""
