"""The compute kernels and their Python bindings. This package deals in weights and rows, not checkpoints or peers.

- ``source/`` is the C library: the CPU kernels, and the host code that launches GPU kernels. Start at ``meshmoe.c``.
- ``kernels/`` holds the GPU kernels, which are compiled at run time. Start at ``kernels.h``.
- `reference` defines the same arithmetic in plain numpy.
- `elementary` has the exp, log, pow, sine and cosine from which tables and constants are made.
- `build` and `library` compile and load the C library; `cuda`, `vulkan` and `gpu` do so for the GPU kernels.
- `matrix` converts weights to the kernels' layout, and the ``packed_*`` modules cache the result on disk.
"""
