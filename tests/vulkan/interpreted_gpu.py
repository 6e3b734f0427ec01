"""A Vulkan GPU whose kernels run in the interpreter."""

from contextlib import contextmanager

from tests.vulkan.interpreter import InterpretedGpu


@contextmanager
def interpreted(interpreter, **how):
    gpu = InterpretedGpu(interpreter, **how)
    try:
        yield gpu
    finally:
        fault = gpu.take_fault()
        assert not fault, fault
