"""A GPU that interprets the SPIR-V which real GPUs get. Lavapipe needs another variant, with emulated warps."""

import subprocess
from ctypes import PyDLL, byref, c_char, c_size_t, c_uint64, c_void_p, cast, memmove
from pathlib import Path

from meshmoe.native.gpu import GpuError
from meshmoe.native.vulkan import compiler
from meshmoe.native.vulkan.matrices import with_matrices
from meshmoe.native.vulkan.translator import memory, spirv
from tests.emulated_gpu.device import EmulatedGpu


def build(directory):
    """Compile and load the interpreter."""
    numbers = {f"Op{name}": op for name, op in spirv.OPS.items()}
    numbers |= {f"Glsl{name}": op for name, op in spirv.GLSL.items()}
    numbers |= {"HEADER_BYTES": memory.HEADER_BYTES, "BLOCKS_AT": memory.BLOCKS_AT}
    (directory / "opcodes.h").write_text(f"enum {{{', '.join(f'{name} = {at}' for name, at in numbers.items())}}};")
    source, library = Path(__file__).with_name("interpreter.c"), directory / "interpreter.so"
    flags = "-O2 -ftree-vectorize -march=native -ffp-contract=off -fno-strict-aliasing -Wl,-Bsymbolic -shared -fPIC"
    subprocess.run(["cc", *flags.split(), "-I", directory, source, "-o", library, "-lm"], check=True)
    found = PyDLL(library)  # kernels are loaded by several threads
    found.load_module.restype = c_void_p
    return found


class InterpretedGpu(EmulatedGpu):
    """Takes copies and events from the emulated GPU, and memory and launches from the interpreter."""

    def __init__(self, interpreter, shared_bytes=32 << 10, shapes=()):
        super().__init__()
        self._interpreter, self._shapes, self._loaded = interpreter, shapes, {}
        self.driver.shared_bytes, self.driver.launch_early = shared_bytes, None
        self.driver.compiled_bytes, self.driver.cooperative_matrices = compiler.SHARED_BYTES, bool(shapes)
        functions = {name: name for name in ("launch", "allocate", "release")} | {"pin": "allocate", "unpin": "release"}
        for field, name in functions.items():
            setattr(self.driver, field, cast(getattr(interpreter, name), c_void_p).value)

    def take_fault(self):
        """Return what the latest failed launch did wrong, and forget it."""
        text = (c_char * 256).in_dll(self._interpreter, "fault")
        found, text.value = text.value.decode(), b""
        return found

    def kernels(self, names, source):
        found = self._kernels_of(source)
        for faster in filter(None, (with_matrices(source, shape) for shape in self._shapes)):
            found = found | self._kernels_of(faster)
        return [found[name] for name in names]

    def _kernels_of(self, source):
        source = compiler.generalize(source)
        if source not in self._loaded:
            kernels = compiler.compiled(source, "PORTABLE")
            self._loaded[source] = {name: self.load(name, kernel) for name, kernel in kernels.items()}
        return self._loaded[source]

    def load(self, name, kernel):
        tables = self.allocate(len(kernel.tables)) if kernel.tables else 0
        memmove(tables, kernel.tables, len(kernel.tables))
        sizes = kernel.argument_bytes, kernel.shared_bytes
        return self._interpreter.load_module(name.encode(), kernel.code, len(kernel.code), c_uint64(tables), *sizes)

    def allocate(self, size_bytes):
        address = c_uint64()
        if error := self._interpreter.allocate(byref(address), c_size_t(size_bytes)):
            raise GpuError(f"{self.name} has no memory left", error)
        return address.value

    def release(self, address):
        self._interpreter.release(c_uint64(address))
