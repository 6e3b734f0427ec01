"""Units, the things that nodes transfer as a whole: their names, and the digests that name their content.

BLAKE2b with 20 bytes names content everywhere: units, files, and (of the encoded manifest) the model itself. It runs at
about 0.9 GB/s on one core and releases the GIL.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Literal

from meshmoe.core.errors import WireError
from meshmoe.core.ids import ExpertId

DIGEST_BYTES = 20

UnitKind = Literal["manifest", "file", "trunk", "expert", "tower"]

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
"""The files of a checkpoint, besides its weights, that nodes hand to each other. No other name is ever made a path."""

PROCESSOR_FILES = ("preprocessor_config.json", "processor_config.json")
"""How a model that sees wants its pictures; nodes do without them until somebody shows one."""

ORIGIN_FILE = ".origin"
"""Beside a model's files from a hub: ``owner/name[:tag]@commit``."""

MANIFEST_NAME = "manifest.msgpack"
TRUNK_NAME = "trunk.bin"
ENCODER_NAME = "tower.safetensors"

LAYERS_MAX = 1024
EXPERTS_MAX = 4096


def new_digest() -> hashlib.blake2b:
    """A digest to be fed piece by piece."""
    return hashlib.blake2b(digest_size=DIGEST_BYTES)


def digest_of(data: bytes | bytearray | memoryview) -> bytes:
    """The 20-byte digest of ``data``."""
    return hashlib.blake2b(data, digest_size=DIGEST_BYTES).digest()


@dataclass(frozen=True, slots=True)
class UnitName:
    """The name of a unit: the manifest, one small file, the trunk, one expert, or the tower.

    The fields are those of `meshmoe.transport.messages.Unit`. A name cannot be made of fields that fit no unit, so the
    ``path`` of one that a peer sent stays inside the store, whatever the peer meant.

    Raises:
        WireError: On construction: there can be no such unit.

    Attributes:
        kind: What it is.
        name: Of a file: its plain name, one of ``MODEL_FILES``; else empty.
        layer: Of an expert: its ``ExpertId.layer``; else 0.
        index: Of an expert: its ``ExpertId.index``; else 0.
    """

    kind: UnitKind
    name: str = ""
    layer: int = 0
    index: int = 0

    def __post_init__(self) -> None:
        named = self.kind == "file"
        numbered = self.kind == "expert"
        valid = (
            self.kind in ("manifest", "file", "trunk", "expert", "tower")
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
        """The unit of one expert."""
        return cls("expert", "", expert.layer, expert.index)

    @property
    def expert_id(self) -> ExpertId:
        """The expert whose unit this is."""
        assert self.kind == "expert", self
        return ExpertId(self.layer, self.index)

    @property
    def path(self) -> str:
        """Where a store keeps it, relative to the store, with ``/``."""
        if self.kind == "expert":
            return f"experts/{self.layer:03d}-{self.index:03d}.bin"
        return {"manifest": MANIFEST_NAME, "trunk": TRUNK_NAME, "tower": ENCODER_NAME, "file": self.name}[self.kind]

    def __str__(self) -> str:
        if self.kind == "expert":
            return f"expert {self.layer}/{self.index}"
        return f"file {self.name}" if self.kind == "file" else f"the {self.kind}"
