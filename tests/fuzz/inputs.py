"""Inputs for the fuzz targets: those that were kept, and mutations."""

import random
from pathlib import Path
from zipfile import ZipFile

_KEPT = Path(__file__).parent / "corpus"

_EXTREMES = (0, 1, 2, 3, 4, 31, 32, 33, 63, 64, 65, 4096, 4097, 1 << 16, 1 << 30, (1 << 31) - 1, -1, -2, -1 << 31)
_HEAD_BYTES = 320


def kept(target: str) -> list[bytes]:
    """What fuzzing has found worth keeping: a corpus of atheris in one file, and inputs that once crashed beside it."""
    found = [path.read_bytes() for path in sorted(_KEPT.glob(f"{target}/*"))]
    packed = _KEPT / f"{target}.zip"
    if packed.exists():
        with ZipFile(packed) as archive:
            found += [archive.read(name) for name in archive.namelist()]
    return found


def mutated(data: bytes, rng: random.Random) -> bytes:
    out = bytearray(data or b"\0")
    for _ in range(rng.randrange(1, 6)):
        out = out or bytearray(1)
        at = rng.randrange(len(out))
        match rng.randrange(4):
            case 0:
                out[at] = rng.randrange(256)
            case 1:
                out[at : at + rng.randrange(1, 9)] = rng.randbytes(rng.randrange(9))
            case 2:
                out[at:at] = out[at : at + rng.randrange(1, 40)]
            case 3:
                del out[at + 1 :]
    return bytes(out)


def with_other_integers(data: bytes, rng: random.Random) -> bytes:
    """Replace a few int32 values in the head that follows the first byte. The size stays, so checks of it pass."""
    out = bytearray(data)
    places = range(1, min(len(data), _HEAD_BYTES) - 3, 4)
    for at in rng.sample(places, min(len(places), rng.randrange(1, 4))):
        out[at : at + 4] = rng.choice(_EXTREMES).to_bytes(4, "little", signed=True)
    return bytes(out)
