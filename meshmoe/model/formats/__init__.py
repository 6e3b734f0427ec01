"""Safetensors checkpoints and their quantization formats."""
