"""``python -m tests.vulkan.compile_only LIBRARY SOURCE...``: have the first driver compile the kernels of sources.

LIBRARY is ``compile_only.c``, compiled. Each kernel's name goes to standard error before the driver's statistics.
Sources after the argument ``--matrices`` are compiled with the driver's cooperative matrices instead.
"""

import re
import sys
from ctypes import CDLL, byref, c_int64

from meshmoe.native.gpu_sources import KERNELS
from meshmoe.native.vulkan import api, compiler
from meshmoe.native.vulkan.device import create_setup, rules_of
from meshmoe.native.vulkan.matrices import with_matrices
from meshmoe.native.vulkan.translator.package import with_rules


def threads_of(name):
    """The largest block of a kernel, which leaves a thread the fewest registers."""
    text = (
        (KERNELS / "kernels.h").read_text("utf-8").replace("32 * MATMUL_WARPS", "128").replace("MATVEC_THREADS", "512")
    )
    bounds = re.findall(r"KERNEL(?:_OF)?\((\d+), (?:\w+, )?(\w+_)[,#]", text)
    return next((int(threads) for threads, prefix in bounds if name.startswith(prefix)), 32)


def main(library, *sources):
    adapter, shared_bytes = api.adapters()[0], compiler.SHARED_BYTES
    assert adapter.lacks(shared_bytes) == [], adapter.lacks(shared_bytes)
    adapter.memory = lambda: ([], [])  # RADV crashes when it is asked for the memory budget of an absent GPU
    setup, compile_only = create_setup(adapter, shared_bytes), CDLL(library).compile_only
    if "--matrices" in sources:
        at, shapes = sources.index("--matrices"), adapter.matrix_shapes()
        sources = *sources[:at], *(with_matrices(source, shape) for source in sources[at + 1 :] for shape in shapes)
    for source in filter(None, sources):
        for name, kernel in compiler.compiled(source, "PORTABLE").items():
            sys.stderr.write(f"kernel {name}{' with matrices' * ('MATRIX_M' in source)}\n")
            sys.stderr.flush()
            code = with_rules(kernel.code, rules_of(adapter))
            error = compile_only(byref(setup), code, c_int64(len(code)), threads_of(name), shared_bytes)
            assert not error, f"{name}: error {error}"


if __name__ == "__main__":
    main(*sys.argv[1:])
