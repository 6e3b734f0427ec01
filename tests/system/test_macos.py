"""macOS, as far as it can be tested without a Mac: its branch of the code on Linux, and the contents of its wheel."""

import ctypes
import os
import re
import socket
import struct
import subprocess
import sys
import zipfile
from importlib.util import find_spec
from pathlib import Path

import pytest
import trio

from meshmoe.api.http.listeners import listening_unix_socket
from meshmoe.core.errors import ConfigError
from meshmoe.core.files import write_whole
from meshmoe.core.system import InterfaceKind, system
from meshmoe.lab.local_mesh import open_local_mesh
from meshmoe.native import build, library

HERE = Path(__file__).parent
ROOT = HERE.parents[1]

on_linux = pytest.mark.skipif(system.name != "Linux", reason="it starts from Linux")
injected = pytest.mark.skipif("libsystem" not in os.environ.get("LD_PRELOAD", ""), reason="the first test runs it")


@on_linux
@pytest.mark.slow
@pytest.mark.mesh
def test_the_macos_branch_passes_with_the_differences_injected(tmp_path):
    shim = build.build_file(HERE / "macos/libsystem.c", tmp_path)
    tests = [line for line in (HERE / "portable.txt").read_text().splitlines() if line.startswith("tests/system/")]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment |= {"LD_PRELOAD": str(shim), "PYTHONPATH": str(HERE / "macos")}
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-rs", *tests, __file__]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr[-2000:]
    assert "the first test runs it" not in done.stdout


@injected
def test_the_kernel_is_asked_in_its_own_way(tmp_path):
    assert (system.name, system.compute_cores(), system.cpu_flags()) == ("macOS", 1, {"asimd", "asimddp"})
    assert system.machine_id() == b"ab" * 16
    assert system.descriptor_limit(16_384) == 1000
    assert system.memory().available_bytes == pytest.approx(13 / 16 * system.memory().total_bytes, rel=1e-3)
    kinds = [system.interface_kind(name, ["up", "broadcast"], "") for name in ("en0", "bridge0", "bridge100", "awdl0")]
    assert kinds == [InterfaceKind.NETWORK] * 2 + [InterfaceKind.INSIDE] * 2
    full_syncs = ctypes.c_int.in_dll(ctypes.CDLL(None), "full_syncs")
    before = full_syncs.value
    write_whole(tmp_path / "f", b"x")
    assert full_syncs.value == before + 2
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as client:
        assert system.unacknowledged_bytes(client) == 0


@injected
def test_a_socket_names_its_owner_and_has_a_short_path(tmp_path_factory):
    directory = tmp_path_factory.mktemp("s")
    longest = directory / ("s" * (102 - len(str(directory))))
    in_use = pytest.raises(ConfigError, match=f"pid {os.getpid()}")
    with listening_unix_socket(longest), in_use, listening_unix_socket(longest):
        pass
    with pytest.raises(ConfigError, match="allows 103"), listening_unix_socket(Path(f"{longest}s")):
        pass


@injected
def test_a_mesh_generates_the_tokens_of_one_node(tiny, tmp_path_factory):
    request = {"model": "default", "prompt": "The mesh " * 20, "max_tokens": 24, "temperature": 0, "ignore_eos": True}

    async def main():
        async with open_local_mesh(tmp_path_factory.mktemp("m")) as mesh:
            whole = mesh.add("whole", "--no-discovery", "--threads", "2", "--model", str(tiny("qwen3_next")))
            small = mesh.add("small", "--no-discovery", "--threads", "1", "--capacity", "40KiB")
            whole.start()
            small.start("--peer", await mesh.join_token("whole"))
            await mesh.wait_serving()
            return [(await node.complete(request))["choices"][0]["meshmoe"]["token_ids"] for node in (whole, small)]

    alone, through_peer = trio.run(main)
    assert len(alone) == 24
    assert through_peer == alone


def read_mach_o(image):
    """Return a library's CPU type, its load commands by type, and its imported and exported symbols."""
    magic, cpu, _, kind, count = struct.unpack_from("<5I", image)
    assert (magic, kind) == (0xFEEDFACF, 6), "a 64-bit dynamic library"
    commands, at = {}, 32
    for _ in range(count):
        command, size = struct.unpack_from("<2I", image, at)
        commands.setdefault(command, []).append(image[at + 8 : at + size])
        at += size
    symbols_at, symbol_count, strings_at, _ = struct.unpack("<4I", commands[0x2][0])  # LC_SYMTAB
    imports, exports = set(), set()
    for name_at, flags, *_ in struct.iter_unpack("<IBBHQ", image[symbols_at : symbols_at + 16 * symbol_count]):
        if flags & 0x01:  # N_EXT
            name = image[strings_at + name_at : image.index(0, strings_at + name_at)].decode()
            (exports if flags & 0x0E else imports).add(name)
    return cpu, commands, imports, exports


@on_linux
@pytest.mark.slow
@pytest.mark.skipif(find_spec("ziglang") is None, reason="needs ziglang")
def test_the_wheel_holds_an_arm64_library_that_needs_only_libsystem(tmp_path):
    command = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(tmp_path)]
    subprocess.run(command, cwd=ROOT, env=os.environ | {"MESHMOE_WHEEL": "aarch64-macos"}, check=True)
    (wheel,) = tmp_path.glob("meshmoe-*-py3-none-macosx_14_0_arm64.whl")
    with zipfile.ZipFile(wheel) as packed:
        (name,) = [name for name in packed.namelist() if name.startswith("meshmoe/native/library/")]
        cpu, commands, imports, exports = read_mach_o(packed.read(name))
    assert Path(name).name == build.library_path("dotprod", tmp_path, "aarch64-macos").name
    assert cpu == 0x0100000C, "arm64"
    assert [one[16:].rstrip(b"\0") for one in commands[0xC]] == [b"/usr/lib/libSystem.B.dylib"]  # LC_LOAD_DYLIB
    assert struct.unpack_from("<2I", commands[0x32][0]) == (1, 14 << 16), "LC_BUILD_VERSION: macOS 14.0"
    assert 0x1D in commands, "LC_CODE_SIGNATURE, without which Apple silicon loads nothing"
    assert {f"_{function}" for function in library._SIGNATURES} <= exports
    # ziglang ships Apple's list of libSystem's symbols.
    (stub,) = Path(find_spec("ziglang").origin).parent.glob("lib/libc/darwin/libSystem.tbd")
    assert "_pthread_create" in imports
    assert imports - set(re.findall(r"[\w$]+", stub.read_text())) == set()
