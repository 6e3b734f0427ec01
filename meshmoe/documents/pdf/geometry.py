"""The things on a page. Lengths are in points. x grows in the direction of most of the page's text, and y downwards."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple


class Box(NamedTuple):
    """A rectangle. In the PDF's own coordinates, where y grows upwards, ``top`` is still the smaller y."""

    left: float
    top: float
    right: float
    bottom: float

    @property
    def width(self) -> float:
        """The horizontal extent."""
        return self.right - self.left

    @property
    def height(self) -> float:
        """The vertical extent."""
        return self.bottom - self.top

    def contains(self, other: Box, tolerance: float) -> bool:
        """Return whether another box lies within this one, or exceeds it by at most ``tolerance``."""
        excess = (self.left - other.left, self.top - other.top, other.right - self.right, other.bottom - self.bottom)
        return max(excess) <= tolerance

    def upright(self, turns: int) -> Box:
        """Convert from the PDF's coordinates, for text that is rotated counterclockwise by ``turns`` right angles."""
        left, top, right, bottom = self
        for _ in range(turns):
            left, top, right, bottom = top, -right, bottom, -left
        return Box(left, -bottom, right, -top)


def box_around(points: Sequence[tuple[float, float]]) -> Box:
    """Return the smallest box that contains the points."""
    xs, ys = zip(*points, strict=True)
    return Box(min(xs), min(ys), max(xs), max(ys))


@dataclass(slots=True)
class Word:
    """Characters that stand side by side in one size, from left to right.

    Attributes:
        text: The characters.
        left: Where they begin.
        right: Where they end.
        baseline: The y on which they stand.
        size: The font's size.
        is_spaced: Whether the file says that only a space lies before it, and not the border of a table's cell.
        follows_space: Whether a space comes before it in the file, or one that PDFium has inferred.
        is_struck: Whether a line runs through it.
        is_block: Whether it is finished text that gets lines of its own, like a table. ``size`` is then its height.
    """

    text: str
    left: float
    right: float
    baseline: float
    size: float
    is_spaced: bool = False
    follows_space: bool = False
    is_struck: bool = False
    is_block: bool = False

    @property
    def top(self) -> float:
        """The y of its upper edge."""
        return self.baseline - (self.size if self.is_block else 0.75 * self.size)

    @property
    def center(self) -> tuple[float, float]:
        """The x and y of its middle."""
        return (self.left + self.right) / 2, (self.top + self.baseline) / 2


def block(text: str, box: Box) -> Word:
    """Return finished text that fills a box."""
    return Word(text, box.left, box.right, box.bottom, box.height, is_block=True)
