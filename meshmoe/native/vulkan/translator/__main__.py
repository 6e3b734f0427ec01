"""Translate LLVM IR on standard input to packed kernels on standard output.

Translating in a process of its own uses another core, and keeps a node's threads running.
"""

import gc
import sys

from meshmoe.native.vulkan.translator.kernel import translate
from meshmoe.native.vulkan.translator.llvm import Module
from meshmoe.native.vulkan.translator.package import pack

if __name__ == "__main__":
    sys.setrecursionlimit(100_000)  # the depth grows with the number of a kernel's blocks
    gc.disable()
    try:
        kernels = translate(Module(sys.stdin.read()), guarded="--guarded" in sys.argv)
    except NotImplementedError as error:
        sys.exit(f"error: the translator to SPIR-V does not support {error}")
    sys.stdout.buffer.write(pack(kernels))
