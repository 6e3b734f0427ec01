"""The static shared memory of the packaged kernels is what ``tests/native/test_launch_sizes.py`` counts."""

import pytest

from meshmoe.native.vulkan import compiler
from tests.native.launch_sizes import static_bytes


@pytest.mark.vulkan
def test_no_kernel_has_more_static_shared_memory_than_is_counted():
    for source in compiler.packaged_sources(shapes=()):
        for name, kernel in compiler.compiled(source, "PORTABLE").items():
            assert kernel.shared_bytes <= static_bytes(name) <= compiler.SHARED_BYTES, name
