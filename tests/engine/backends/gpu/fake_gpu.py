"""A GPU that has only a size, for the tests of how memory is divided."""

from types import SimpleNamespace

GIB = 1 << 30


def fake_gpu(memory_gib, *, integrated=True, **more):
    size_bytes = memory_gib * GIB
    return SimpleNamespace(
        name="a GPU", memory_bytes=size_bytes, free_bytes=lambda: size_bytes, integrated=integrated, **more
    )
