"""The native backend: runs a model's layers in the C library, on the CPU or on GPUs."""
