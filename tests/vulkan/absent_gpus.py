"""Lets Mesa's real drivers open a GPU that is not there. They allocate, compile and submit, and nothing is computed.

A preloaded library stands in for the kernel's driver: Mesa's own for AMD, and ``absent_intel_gpu.c`` for Intel.
"""

import json
import os
import subprocess
from ctypes import CFUNCTYPE, POINTER, c_char_p, c_int, c_uint32, c_uint64, c_void_p, cast
from pathlib import Path

import pytest

from meshmoe.native.vulkan import device

AMD = {"gfx1030": "navi21", "gfx1100": "navi31", "gfx1150": "gfx1150"}
INTEL = {
    "Arc A770": "56a0 32 16 16",
    "Arc B580": "e20b 20 8 12",
    "Lunar Lake": "64a0 8 8 0",
    "Meteor Lake": "7d55 8 16 0",
}

_FIND = CFUNCTYPE(c_void_p, c_void_p, c_char_p)
_MAP = CFUNCTYPE(c_int, c_void_p, c_uint64, c_uint64, c_uint64, c_uint32, POINTER(c_uint64))
_FILL = CFUNCTYPE(None, c_void_p, c_uint64, c_uint64, c_uint64, c_uint32)
_STAGING_BYTES = 32 << 20


def environment_of(gpu, directory):
    """Return the environment of a process whose only GPU is this one. Skips the test if its driver is missing.

    An AMD GPU that is not in `AMD` has no memory, and can only compile.
    """
    libraries = Path(os.environ.get("RADV_LIBRARY") or pytest.skip("Mesa's drivers are not installed")).parent
    driver = _installed(libraries / f"libvulkan_{'intel' if gpu in INTEL else 'radeon'}.so")
    listing = {"file_format_version": "1.0.0", "ICD": {"library_path": str(driver), "api_version": "1.3.0"}}
    (directory / "driver.json").write_text(json.dumps(listing))
    if gpu in INTEL:
        stand_in = {"LD_PRELOAD": _build_for_intel(libraries.parents[1], directory), "ABSENT_INTEL_GPU": INTEL[gpu]}
    elif gpu in AMD:
        stand_in = {"LD_PRELOAD": str(_installed(libraries / "libamdgpu_noop_drm_shim.so")), "AMDGPU_GPU_ID": AMD[gpu]}
    else:
        stand_in = {"RADV_FORCE_FAMILY": gpu}
    return {
        **os.environ,
        **stand_in,
        "VK_DRIVER_FILES": str(directory / "driver.json"),
        # Debian's libdrm must come first: the stand-in does not catch the older system calls of conda-forge's.
        "LD_LIBRARY_PATH": f"{libraries}:{os.environ.get('LD_LIBRARY_PATH', '')}",
        "MESA_SHADER_CACHE_DISABLE": "true",
        "VK_ENABLE_PIPELINE_CACHE": "false",
    }


def forge_receipts():
    """Write the word behind the staging buffer by which the host knows that a GPU is not lost: see vulkan_queue.h."""
    create_setup, callbacks = device.create_setup, []

    def create_forging_setup(*arguments):
        setup, mapped = create_setup(*arguments), []
        find = _FIND(setup.find_function)
        map_memory, fill = _MAP(find(setup.device, b"vkMapMemory")), _FILL(find(setup.device, b"vkCmdFillBuffer"))

        def map_and_note(*arguments):
            error = map_memory(*arguments)
            mapped.append(arguments[-1][0])
            return error

        def fill_now(commands, buffer, offset, size_bytes, word):
            fill(commands, buffer, offset, size_bytes, word)
            if (offset, size_bytes) == (_STAGING_BYTES, 4):
                c_uint32.from_address(mapped[0] + offset).value = word

        own = {b"vkMapMemory": _MAP(map_and_note), b"vkCmdFillBuffer": _FILL(fill_now)}
        callbacks.append(_FIND(lambda gpu, name: cast(own.get(name) or find(gpu, name), c_void_p).value))
        setup.find_function = cast(callbacks[-1], c_void_p)
        return setup

    device.create_setup = create_forging_setup


def _installed(path):
    return path if path.exists() else pytest.skip(f"{path.name} is not installed")


def _build_for_intel(root, directory):
    kernel_headers = _installed(root / "include/drm/xe_drm.h").parent
    source, library = Path(__file__).with_name("absent_intel_gpu.c"), directory / "absent_intel_gpu.so"
    includes = "-I", kernel_headers, "-idirafter", _installed(root / "include/xf86drm.h").parent
    subprocess.run(["cc", "-shared", "-fPIC", *includes, source, "-o", library], check=True)
    return str(library)
