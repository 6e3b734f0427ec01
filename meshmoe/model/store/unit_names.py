"""Names and digests of units. A unit is a part of a model that nodes transfer and verify as a whole.

All content is identified by a 20-byte BLAKE2b digest: units, files, and the model itself, by its encoded manifest.
"""

from __future__ import annotations

import hashlib
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from meshmoe.core.checksums import Blake2b
from meshmoe.core.errors import WireError
from meshmoe.core.ids import ExpertId

DIGEST_BYTES = 20

type UnitKind = Literal["manifest", "file", "trunk", "expert", "tower", "mtp"]

MODEL_FILES = frozenset(
    {
        "config.json",
        "generation_config.json",
        "tokenizer.json",
        "tokenizer_config.json",
        "special_tokens_map.json",
        "added_tokens.json",
        "vocab.json",
        "vocab.txt",
        "merges.txt",
        "tokenizer.model",
        "spiece.model",
        "tiktoken.model",
        "chat_template.jinja",
        "chat_template.json",
    }
)
"""The files other than weights that nodes send to each other. No other name from a peer is ever used as a path."""

PROCESSOR_FILES = ("preprocessor_config.json", "processor_config.json")
"""The image preprocessing settings of a vision model. They are transferred with its vision encoder."""

ORIGIN_FILE = ".origin"
"""The file in a downloaded model's directory that holds ``owner/name[:tag]@commit``."""

HEADERS = ".hub-0"
"""The directory in a store that has the model's headers, as sparse files, while a node reads from the hub."""

MANIFEST_NAME = "manifest.msgpack"
TRUNK_NAME = "trunk.bin"
ENCODER_NAME = "tower.safetensors"
MTP_NAME = "mtp.bin"
EXPERTS_DIRECTORY = "experts"

STORE_FILES = (TRUNK_NAME, MTP_NAME, *MODEL_FILES)
"""The files that a store may have beside its manifest and its subdirectories."""

LAYERS_MAX = 1024
EXPERTS_MAX = 4096

_EXPERT_FILE = re.compile(r"(\d+)-(\d+)\.(bin|packed)(\.part)?\Z")


def expert_files(store: Path) -> list[Path]:
    """List the files of experts in a store's directory, including partial ones, sorted by name."""
    return sorted(path for path in store.glob(f"{EXPERTS_DIRECTORY}/*") if _EXPERT_FILE.match(path.name))


def stored_units(store: Path) -> list[UnitName]:
    """List the experts that have any file in a store's directory, complete or not. Raises `OSError`."""
    try:
        names = os.listdir(store / EXPERTS_DIRECTORY)  # noqa: PTH208 - thousands of paths take ten times as long
    except (FileNotFoundError, NotADirectoryError):
        return []
    numbers = {(int(found[1]), int(found[2])) for found in map(_EXPERT_FILE.match, names) if found}
    return [UnitName("expert", "", *one) for one in sorted(numbers) if one[0] < LAYERS_MAX and one[1] < EXPERTS_MAX]


def new_digest() -> Blake2b:
    """Return a hash object for computing a digest incrementally."""
    return Blake2b(DIGEST_BYTES)


def digest_of(data: bytes | bytearray | memoryview) -> bytes:
    """Return the 20-byte digest of ``data``."""
    return hashlib.blake2b(data, digest_size=DIGEST_BYTES).digest()


@dataclass(frozen=True, slots=True)
class UnitName:
    """Names a unit: the manifest, a file, the trunk, an expert, the vision encoder (``tower``) or the MTP layer.

    The fields are those of `meshmoe.transport.messages.Unit`. They are validated on construction, so the ``path`` of a
    name from a peer always stays inside the store.

    Raises:
        WireError: The fields do not describe a possible unit.

    Attributes:
        kind: The kind of unit.
        name: For a file, one of ``MODEL_FILES``. Otherwise empty.
        layer: For an expert, its ``ExpertId.layer``. Otherwise 0.
        index: For an expert, its ``ExpertId.index``. Otherwise 0.
    """

    kind: UnitKind
    name: str = ""
    layer: int = 0
    index: int = 0

    def __post_init__(self) -> None:
        named = self.kind == "file"
        numbered = self.kind == "expert"
        valid = (
            self.kind in ("manifest", "file", "trunk", "expert", "tower", "mtp")
            and isinstance(self.name, str)
            and type(self.layer) is int
            and type(self.index) is int
            and (self.name in MODEL_FILES if named else self.name == "")
            and (0 <= self.layer < LAYERS_MAX if numbered else self.layer == 0)
            and (0 <= self.index < EXPERTS_MAX if numbered else self.index == 0)
        )
        if not valid:
            raise WireError(f"there is no unit {(self.kind, self.name, self.layer, self.index)!r:.200}")

    @classmethod
    def of_expert(cls, expert: ExpertId) -> UnitName:
        """Return the name of an expert's unit."""
        return cls("expert", "", expert.layer, expert.index)

    @property
    def expert_id(self) -> ExpertId:
        """The expert whose unit this is."""
        assert self.kind == "expert", self
        return ExpertId(self.layer, self.index)

    @property
    def path(self) -> str:
        """The unit's path relative to a store, with forward slashes."""
        if self.kind == "expert":
            return f"{EXPERTS_DIRECTORY}/{self.layer:03d}-{self.index:03d}.bin"
        names = {"manifest": MANIFEST_NAME, "trunk": TRUNK_NAME, "tower": ENCODER_NAME, "mtp": MTP_NAME}
        return names.get(self.kind, self.name)

    def __str__(self) -> str:
        if self.kind == "expert":
            return f"expert {self.layer}/{self.index}"
        if self.kind in ("tower", "mtp"):
            return "the vision encoder" if self.kind == "tower" else "the MTP layer"
        return f"file {self.name}" if self.kind == "file" else f"the {self.kind}"
