"""The native backend: runs a model's layers in the C library, on the CPU or on GPUs.

``meshmoe bench gpu-report`` tests a GPU offline.
It compares the GPU's output with the CPU's, on a serving node and for tiny models of all families. It then measures the
rows of the benchmarks for three architectures with random weights, or for each ``--model``, and compares two nodes that
share the GPU with one. A random model takes up to 22 GB in the temporary directory. ``--program DIR`` adds llama.cpp's
speed, for which its build should use the same API.

With unified memory:

- The GPU may be allowed less than the model needs. Linux gives an AMD GPU half of the RAM by default, besides the
  carve-out. The CPU computes the experts beyond that. The kernel parameter ``ttm.pages_limit`` raises the limit.
- The packed files need a disk. If it is too full for them, the weights on the GPU take RAM twice, and the node logs a
  warning. They also do if the cache directory is in RAM (tmpfs).
- The carve-out is known exactly only for AMD on Linux. Elsewhere the node counts the GPU's memory beyond the size of
  the RAM, which may be too little. ``--capacity`` overrides it.

During prefill, an expert that many tokens call is copied to the GPU for that layer, if that is faster and the driver
can pin RAM, which it may refuse on WSL2.

Limits of GPUs:

- A node that computes all layers on GPUs decodes in multi-steps of up to 30 ms, whose tokens reach the client together.
- Unquantized weights and a float32 KV cache do not use tensor cores, and are slower.
- A model that needs more shared memory than the GPU has is refused at start. On the RTX 30 to 50 series, that takes a
  hidden size above about 12,600.
"""
