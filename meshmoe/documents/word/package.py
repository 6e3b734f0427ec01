"""Opens the parts of a Word file, and resolves its styles."""

from __future__ import annotations

import io
import posixpath
import zipfile
from collections.abc import Iterable, Iterator
from xml.etree.ElementTree import Element, fromstring

from meshmoe.core.nesting import NestingError, check_tree
from meshmoe.documents.document import DAMAGED, TOO_LONG, UnreadableFileError

_XML_BYTES_MAX = 32 << 20
"""The limit for the unpacked text and markup of a Word file. A page takes about 20 KiB."""

_USUAL_MAIN_PART = "word/document.xml"


class Package:
    """The archive of a Word file. Raises `UnreadableFileError` for another archive, or one that is too large."""

    def __init__(self, data: bytes) -> None:
        self._archive = zipfile.ZipFile(io.BytesIO(data))
        self._members = {member.filename.replace("\\", "/").lower(): member for member in self._archive.infolist()}
        self._bytes_left = _XML_BYTES_MAX
        self.main = self._related("", "officeDocument") or _USUAL_MAIN_PART
        if self.main not in self._members or self.main.startswith(("xl/", "ppt/", "visio/")):
            raise UnreadableFileError("is neither a PDF, a Word file nor text: save it as one of these")

    def read(self, name: str) -> bytes:
        """Return a part, which is empty if it is missing."""
        if (member := self._members.get(name.lower())) is None:
            return b""
        self._bytes_left -= member.file_size
        if self._bytes_left < 0:
            raise UnreadableFileError(TOO_LONG)
        return self._archive.read(member)

    def parse(self, name: str) -> Element:
        """Return a part's markup without namespaces, in which the standard's two dialects differ."""
        markup = self.read(name) or b"<missing/>"
        if b"<!ENTITY" in markup:
            raise UnreadableFileError(DAMAGED)
        root = fromstring(markup)  # noqa: S314 - no entities, and the process has limits
        try:
            check_tree([root], iter)
        except NestingError as error:
            raise UnreadableFileError(f"cannot be read, because {error}: save it as a PDF") from None
        for element in root.iter():
            element.tag = element.tag.rpartition("}")[2]
            if element.attrib:
                element.attrib = {key.rpartition("}")[2]: value for key, value in element.attrib.items()}
        return root

    def part_named(self, kind: str) -> str:
        """Return the name of the document's part of a kind, such as ``styles``."""
        return self._related(self.main, kind) or f"word/{kind}.xml"

    def targets(self, part: str) -> dict[str, str]:
        """Return the parts and URLs that a part refers to, by their ids."""
        return {relation.get("Id", ""): target for relation, target in self._relations(part)}

    def _related(self, part: str, kind: str) -> str | None:
        found = (target for relation, target in self._relations(part) if relation.get("Type", "").endswith(f"/{kind}"))
        return next(found, "").lower() or None

    def _relations(self, part: str) -> Iterator[tuple[Element, str]]:
        directory, name = posixpath.split(part)
        for relation in self.parse(posixpath.join(directory, "_rels", f"{name}.rels")):
            target = relation.get("Target", "")
            if relation.get("TargetMode") != "External":
                target = posixpath.normpath(posixpath.join(directory, target)).lstrip("/")
            yield relation, target


def setting(layers: Iterable[Element | None], path: str, attribute: str = "val") -> str | None:
    """Return a property from the first of the layers that has it. A switch without a value is ``1``."""
    for layer in layers:
        if layer is not None and (found := layer.find(path)) is not None:
            value = found.get(attribute, "1" if attribute == "val" else None)
            if value is not None:
                return value
    return None


def is_on(layers: Iterable[Element | None], path: str) -> bool:
    """Return whether a switch is on in the first of the layers that has it."""
    return setting(layers, path) not in (None, "0", "false", "off")


def number(value: str | None, default: int = 0) -> int:
    """Parse a whole number, which some producers write with a fraction or a unit."""
    try:
        return int(float((value or "").removesuffix("pt")))
    except (ValueError, OverflowError):
        return default


class Styles:
    """The named styles of a document."""

    def __init__(self, root: Element) -> None:
        self._styles = {style.get("styleId"): style for style in root.iter("style")}
        usual = (name for name, style in self._styles.items() if style.get("default") in ("1", "true"))
        self.default = next((name for name in usual if self._styles[name].get("type") == "paragraph"), None)

    def chain(self, name: str | None) -> list[Element]:
        """Return a style, followed by those that it is based on."""
        chain: list[Element] = []
        while name is not None and (style := self._styles.get(name)) is not None and style not in chain:
            chain.append(style)
            name = setting([style], "basedOn")
        return chain
