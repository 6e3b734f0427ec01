"""The vision encoder as nodes transfer it: a `SideUnit`, with the image processor's files.

A node receives its digest when it joins (`Welcome.encoder_digest`), stores it, and checks the encoder against it on
arrival and before every load. If it joined through a node that reports no digest, it can only detect damage.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import write_whole
from meshmoe.core.system import system
from meshmoe.model.formats.tensors import SINGLE_FILE, TensorFiles, bytes_of
from meshmoe.model.store.side_unit import SideUnit, verify_side_unit
from meshmoe.model.store.unit_names import MODEL_FILES, PROCESSOR_FILES

ENCODER_KEY = re.compile(r"(?:^|\.)(?:visual|vision_\w+|connector|multi_modal_projector|embed_vision)\.")
"""Matches the keys of the encoder's tensors."""

ENCODER = "tower"
"""The encoder's directory in a store."""

_DIGEST_FILE = "digest"
"""In that directory: the digest that the encoder must have, in hex."""


def processor_files(directory: Path) -> list[Path]:
    """Return the image processor's files that exist in a model directory."""
    return [path for name in PROCESSOR_FILES if (path := directory / name).is_file()]


class EncoderUnit(SideUnit):
    """A checkpoint's vision encoder, with the processor's files, whose paths are ``small``."""

    def __init__(self, small: Iterable[Path], files: TensorFiles, keys: Iterable[str]) -> None:
        super().__init__({path.name: path.read_bytes() for path in small}, files, keys)


def expected_digest(place: Path) -> str:
    """Return the digest that the encoder in a store's `ENCODER` directory must have. Empty if none is stored."""
    with suppress(OSError, ValueError):
        if re.fullmatch("[0-9a-f]{40}", digest := (place / _DIGEST_FILE).read_text("ascii")):
            return digest
    return ""


def expect_digest(place: Path, digest: str) -> None:
    """Store the digest that the encoder must have. Raises as `write_whole`."""
    if digest != expected_digest(place):
        write_whole(place / _DIGEST_FILE, digest.encode())


def verify_encoder(file: Path) -> bytes:
    """Check a file in a store's `ENCODER` directory against the expected digest and its own. Returns the digest.

    Raises:
        WireError: The file is damaged or is another encoder. It has been deleted.
        CheckpointError: It cannot be read.
    """
    return verify_side_unit(file, expected_digest(file.parent), "the vision encoder")


def unpack_encoder(received: Path, directory: Path) -> bytes:
    """Verify an encoder from a peer, and turn its directory into one that `VisionEncoder` can load.

    Args:
        received: The file, in the store's `ENCODER` directory. It is renamed to ``model.safetensors``.
        directory: The store, which has the model's configuration and tokenizer.

    Returns:
        The encoder's digest.

    Raises:
        WireError: See `verify_encoder`.
        CheckpointError: The files cannot be read or written.
    """
    digest = verify_encoder(received)
    place = received.parent
    try:
        for name in MODEL_FILES:
            if (directory / name).is_file():
                (place / name).unlink(missing_ok=True)
                system.link_file(place / name, (directory / name).absolute())
        system.replace(received, place / SINGLE_FILE)
        files = TensorFiles(place)
        for name in PROCESSOR_FILES:
            (place / name).unlink(missing_ok=True)
            if name in files.tensors:
                write_whole(place / name, bytes(bytes_of(files.read(name))))
    except OSError as error:
        raise CheckpointError(f"{place} cannot be written: {error.strerror}") from error
    return digest
