"""The compute kernels and their Python bindings. This package deals in weights and rows, not checkpoints or peers.

- ``source/`` is the C library: the CPU kernels, and the host code that launches GPU kernels. Start at ``meshmoe.c``.
- ``kernels/`` holds the GPU kernels, which are compiled at run time. Start at ``kernels.h``.
- `reference` defines the same arithmetic in plain numpy.
- `elementary` has the exp, log, pow, sine and cosine from which tables and constants are made.
- `build` and `library` compile and load the C library; `cuda`, `vulkan` and `gpu*` do so for the GPU kernels.
- `free_vram` asks Windows how much GPU memory is really free.
- `matrix` converts weights to the kernels' layout, and the ``packed_*`` modules cache the result on disk.

Linear attention (Qwen3.5, Kimi-Linear) and Mamba 2 share one recurrence, computed token by token: the state decays,
receives an outer product, and is read. A state cannot be rolled back, but draft tokens can be rejected. A step with up
to 17 rows of a sequence therefore leaves the state unchanged and records each row's update, and the next step applies
the accepted ones. If a larger step fails, the sequence is prefilled again from its last snapshot.
"""
