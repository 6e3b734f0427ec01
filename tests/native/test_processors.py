"""Every kind of processor computes the same bits: by itself where this one can run it, else emulated."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

from meshmoe.engine.backends.native import backend as backend_module
from meshmoe.engine.backends.native import residents
from meshmoe.engine.backends.native.families import FAMILIES
from meshmoe.engine.kvcache import memory as kv_memory
from meshmoe.engine.kvcache.blocks import ROWS_MAX
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.models import tiny as tiny_models
from meshmoe.lab.models.tiny import TINY_FAMILIES, tiny_config
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native import build, matrix
from meshmoe.native.build import FLAGS, kinds_of, machine, usable_kinds
from meshmoe.native.encoder import stack as encoder_stack
from meshmoe.native.library import Kind
from meshmoe.native.matrix import plain_matrix
from tests.engine.batches import IDS, Bench
from tests.engine.support import pool_of
from tests.native.encoders import ENCODERS, encode
from tests.native.recording import IMAGE, Recording
from tests.native.schemes import CODEBOOKS, SCHEMES, enlarged

HERE = Path(__file__).parent
PROGRAM = 0x10000000
"""Where `bare.ld` puts it."""

DTYPES = [torch.float32, torch.bfloat16, torch.float16]


def _buffer_with_margin(size_bytes):
    """Return memory for a KV cache that is preceded by unused bytes.

    A block table has a page's address less its layer's offset. A recording moves only addresses within an allocation.
    """
    margin_bytes = min(size_bytes, 256 << 10)
    return torch.zeros(margin_bytes + size_bytes, dtype=torch.uint8)[margin_bytes:]


@pytest.fixture(scope="module")
def recording(tmp_path_factory: pytest.TempPathFactory) -> Recording:
    """Products with matrices of every format, encoders, and the layers of a tiny model of every family."""
    found, random = Recording(), torch.Generator().manual_seed(0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(matrix, "library", lambda: found)
        for found.name, make in SCHEMES.items():
            packed = matrix.pack(make())
            for rows in (1, 11):
                packed(torch.randn(rows, packed.inputs, generator=random))
            # 23 rows need tiles of every size on every instruction set.
            matrix.pack(enlarged(make(), 72))(torch.randn(23, 1280, generator=random))
        for name in CODEBOOKS:
            found.name = f"compact {name}"
            packed = matrix.pack(enlarged(SCHEMES[name](), 72), compact=True)
            for rows in (3, 23):
                packed(torch.randn(rows, packed.inputs, generator=random))
        for outputs, inputs, rows in ((1, 1, 3), (15, 33, 3), (81, 100, 3), (81, 300, 135)):
            plain = plain_matrix(torch.randn(outputs, inputs, generator=random))
            for kind in (None, Kind.Q4_0, Kind.Q8_0):
                found.name = f"{outputs} x {inputs} in {kind}"
                matrix.pack(plain, torch.randn(outputs, generator=random), kind)(
                    torch.randn(rows, inputs, generator=random)
                )
        patch.setattr(encoder_stack, "library", lambda: found)
        for found.name, describe in ENCODERS.items():
            description = describe()
            with closing(encoder_stack.EncoderStack(description)) as stack:
                encode(stack, description, [2, 37])
    wide = tiny_config("qwen3_moe")
    wide.head_dim = 80
    even = tiny_config("qwen3_moe")
    even.head_dim = 32
    more = [("wide heads in a long text", wide, 270), ("keys and values in 8 bits", even, 270)]
    families = [(family, tiny_config(family), 19) for family in sorted(set(FAMILIES) & set(TINY_FAMILIES))]
    for number, (name, config, tokens) in enumerate([*families, *more]):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(tiny_models, "tiny_config", lambda _family, config=config: config)
            patch.setattr(kv_memory, "lazy_buffer", _buffer_with_margin)
            checkpoint = Checkpoint.open(
                tiny_models.make_tiny_checkpoint(name, tmp_path_factory.mktemp("model"), seed=5)
            )
            model = load_model(
                checkpoint,
                DTYPES[number % 3],
                "lean",
                weights="published" if number % 2 else "4bit",
                kv_cache_type="q8_0" if config is even else "auto",
            )
            bench = Bench(model, pool_of(checkpoint, model, model.experts), kv_bytes=tokens << 14)
            patch.setattr(backend_module, "library", lambda: found)
            patch.setattr(residents, "library", lambda: found)
            text = bench.engine.sequence()
            for begin in range(0, tokens, ROWS_MAX):
                found.name = f"{name}, a prompt from {begin}"
                bench.read(text, IDS[begin : min(begin + ROWS_MAX, tokens)])
            found.name = f"{name}, a token"
            bench.read(text, IDS[tokens:][:1])
    return found


def _compile(kind: str, program: Path, *more: str) -> None:
    """Compile what repeats calls, with the flags of the library."""
    compiler = build._compiler(None)
    if kind in kinds_of("aarch64"):
        compiler = [sys.executable, "-m", "ziglang", "cc", "-target", "aarch64-linux-musl", "-static"]
    flags = [flag for flag in f"{build._FLAGS} {FLAGS[kind]}".split() if flag != "-shared"]
    files = ["-I", str(build.SOURCES), str(HERE / "replay.c"), "-o", str(program)]
    subprocess.run([*compiler, *flags, *more, *files, *([] if more else ["-lm"])], check=True)


def _without_a_system(kind: str, program: Path, image: bytes) -> list[str]:
    """Compile it as a PC's firmware; returns the command that has Bochs run it."""
    script = f"-DBARE -static -nostdlib -Wl,--unresolved-symbols=ignore-all,--build-id=none -T {HERE / 'bare.ld'}"
    _compile(kind, program, *script.split())
    rom, memory = program.with_suffix(".rom"), program.with_suffix(".memory")
    for part, path in ((".rom", rom), (".text", memory)):
        subprocess.run(["objcopy", "-O", "binary", "-j", part, program, path], check=True)
    memory.write_bytes(memory.read_bytes().ljust(IMAGE - PROGRAM, b"\0") + image)
    return [
        *("bochs-bin", "-q", "-f", os.devnull, "cpu: model=corei7_icelake_u, reset_on_triple_fault=0"),
        *("memory: guest=512, host=512", f"romimage: file={rom}", f"optramimage1: file={memory}, address={PROGRAM:#x}"),
        *("display_library: sdl2", "port_e9_hack: enabled=1", f"log: {program}.log", "panic: action=fatal"),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("kind", FLAGS)
def test_every_cpu_variant_computes_the_same_bits(kind: str, recording: Recording, tmp_path: Path) -> None:
    program, image = tmp_path / "replay", tmp_path / "image"
    image.write_bytes(recording.image)
    if kind in usable_kinds():
        _compile(kind, program)
        command = [str(program), str(image)]
    elif kind in kinds_of("aarch64"):
        if not (shutil.which("qemu-aarch64") and find_spec("ziglang")):
            pytest.skip("needs qemu-user and ziglang")
        _compile(kind, program)
        command = ["qemu-aarch64", str(program), str(image)]
    else:
        if not shutil.which("bochs-bin") or machine() != "x86_64":
            pytest.skip("needs x86-64, bochs and bochs-sdl")
        command = _without_a_system(kind, program, recording.image)
    # Bochs begins when its debugger is told to continue, and needs no screen.
    run = subprocess.run(
        command,
        input="c\n",
        stdout=subprocess.PIPE,
        text=True,
        timeout=600,
        env={**os.environ, "SDL_VIDEODRIVER": "dummy"},
    )
    told = re.findall(r"^(?:wrong: .*|\d+ calls)$", run.stdout, re.MULTILINE)
    assert told == [f"{recording.calls:04} calls"], run.stdout[-2000:]
