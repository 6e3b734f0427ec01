"""Sets of experts, and mappings from experts to values, whose operations take a microsecond for a whole model.

A model has up to tens of thousands of experts, and the protocols nearly always treat many of them alike. `ExpertSet`
therefore is one integer with a bit for each expert, and `ExpertMap` stores one such set for each distinct value.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence, Set
from typing import Any

from meshmoe.core.ids import ExpertId, in_runs


class ExpertSet(Set[ExpertId]):
    """An immutable set of experts, which iterates in ascending order. The operators also accept other sets."""

    __slots__ = ("_bits", "_width")

    def __init__(self, bits: int = 0, width: int = 8) -> None:
        """An expert is bit ``layer * width + index`` of ``bits``. ``width`` is a multiple of 8."""
        self._bits = bits
        self._width = width

    # -- conversions ------------------------------------------------------------

    @classmethod
    def of(cls, experts: Iterable[ExpertId]) -> ExpertSet:
        """Return the set of some experts."""
        if isinstance(experts, ExpertSet):
            return experts
        layers: dict[int, int] = {}
        for layer, index in experts:
            layers[layer] = layers.get(layer, 0) | 1 << index
        return cls.of_layers(layers)

    @classmethod
    def of_layers(cls, layers: Mapping[int, int]) -> ExpertSet:
        """Return a set, given by layer the integer whose bits are the indices of its experts there."""
        row_bytes = max(1, (max(layers.values(), default=0).bit_length() + 7) // 8)
        rows = (layers.get(layer, 0).to_bytes(row_bytes, "little") for layer in range(1 + max(layers, default=-1)))
        return cls(int.from_bytes(b"".join(rows), "little"), 8 * row_bytes)

    @classmethod
    def of_bitmaps(cls, bitmaps: Iterable[bytes]) -> ExpertSet:
        """Undo `bitmaps`. For those from a peer, use `among`."""
        return cls.of_layers({layer: int.from_bytes(bitmap, "little") for layer, bitmap in enumerate(bitmaps)})

    def among(self, bitmaps: Iterable[tuple[int, bytes]]) -> ExpertSet:
        """Return those of its experts that are in some layers' bitmaps. These may be of any size and any layer."""
        row_bytes = self._width // 8
        rows = bytearray(self._layer_count() * row_bytes)
        for layer, bitmap in bitmaps:
            begin = layer * row_bytes
            if begin < len(rows):
                row = bitmap[:row_bytes]
                rows[begin : begin + len(row)] = row
        return ExpertSet(self._bits & int.from_bytes(rows, "little"), self._width)

    def bitmaps(self) -> tuple[bytes, ...]:
        """Return a little-endian bitmap without trailing zeros for each layer, up to the last one that has any."""
        row_bytes = self._width // 8
        rows = self._bits.to_bytes(self._layer_count() * row_bytes, "little")
        return tuple(rows[begin : begin + row_bytes].rstrip(b"\0") for begin in range(0, len(rows), row_bytes))

    def layers(self) -> dict[int, int]:
        """Undo `of_layers`, in ascending order and without the layers that have no expert."""
        row_bytes = self._width // 8
        rows = self._bits.to_bytes(self._layer_count() * row_bytes, "little")
        first = (len(rows) - len(rows.lstrip(b"\0"))) // row_bytes
        return {
            layer: bits
            for layer in range(first, len(rows) // row_bytes)
            if (bits := int.from_bytes(rows[layer * row_bytes : (layer + 1) * row_bytes], "little"))
        }

    # -- subsets ------------------------------------------------------------

    def in_layer(self, layer: int) -> ExpertSet:
        """Return its experts of one layer."""
        return ExpertSet(self._bits & ((1 << self._width) - 1) << layer * self._width, self._width)

    def first(self, count: int) -> ExpertSet:
        """Return its lowest ``count`` experts, or all if it has fewer."""
        if count >= len(self):
            return self
        if count <= 0:
            return ExpertSet(0, self._width)
        low = (self._bits & -self._bits).bit_length()
        high = self._bits.bit_length()
        while low < high:
            middle = (low + high) // 2
            if (self._bits & (1 << middle) - 1).bit_count() < count:
                low = middle + 1
            else:
                high = middle
        return ExpertSet(self._bits & (1 << low) - 1, self._width)

    def last(self, count: int) -> ExpertSet:
        """Return its highest ``count`` experts, or all if it has fewer."""
        return self - self.first(len(self) - count)

    def lowest(self) -> ExpertId:
        """Return its lowest expert. The set must not be empty."""
        assert self._bits
        return ExpertId(*divmod((self._bits & -self._bits).bit_length() - 1, self._width))

    # -- the interface of a set ------------------------------------------------------------

    def __contains__(self, expert: object) -> bool:
        if not isinstance(expert, tuple):
            return False
        layer, index = expert
        return bool(index < self._width and self._bits >> layer * self._width + index & 1)

    def __iter__(self) -> Iterator[ExpertId]:
        for layer, bits in self.layers().items():
            for index in indices_of(bits):
                yield ExpertId(layer, index)

    def __len__(self) -> int:
        return self._bits.bit_count()

    def __bool__(self) -> bool:
        return self._bits != 0

    # Custody runs these for every peer in each review, so the most frequent cases have paths of their own.

    def __and__(self, other: Set[Any]) -> ExpertSet:
        if type(other) is ExpertSet and (self._width == other._width or not other._bits):
            return ExpertSet(self._bits & other._bits, self._width)
        ours, theirs, width = self._aligned(other)
        return ExpertSet(ours & theirs, width)

    def __or__(self, other: Set[Any]) -> ExpertSet:
        if type(other) is ExpertSet and not other._bits:
            return self
        ours, theirs, width = self._aligned(other)
        return ExpertSet(ours | theirs, width)

    def __sub__(self, other: Set[Any]) -> ExpertSet:
        if type(other) is ExpertSet and not (self._bits and other._bits):
            return self
        ours, theirs, width = self._aligned(other)
        return ExpertSet(ours ^ (ours & theirs), width)  # Python is slow with the negative number that `~` gives.

    def __xor__(self, other: Set[Any]) -> ExpertSet:
        ours, theirs, width = self._aligned(other)
        return ExpertSet(ours ^ theirs, width)

    def __le__(self, other: Set[Any]) -> bool:
        return not self - other

    def __ge__(self, other: Set[Any]) -> bool:
        return not ExpertSet.of(other) - self

    def __eq__(self, other: object) -> bool:
        return not self ^ other if isinstance(other, ExpertSet) else super().__eq__(other)

    def __hash__(self) -> int:
        return hash(self.bitmaps())

    def __str__(self) -> str:
        """Format it for the log, such as ``3/0-15, 20; 4/7``."""
        return "; ".join(f"{layer}/{in_runs(indices_of(bits))}" for layer, bits in self.layers().items())

    def __repr__(self) -> str:
        return f"ExpertSet({self})"

    @classmethod
    def _from_iterable(cls, experts: Iterable[Any]) -> Any:
        return cls.of(experts)

    def _aligned(self, other: Set[Any]) -> tuple[int, int, int]:
        """Return the bits of both sets at one width, and that width."""
        if type(other) is not ExpertSet:  # `isinstance` is slow with an abstract base class
            other = ExpertSet.of(other)
        if self._width == other._width:
            return self._bits, other._bits, self._width
        if not self._bits:
            return 0, other._bits, other._width
        width = max(self._width, other._width)
        return self._bits_at(width), other._bits_at(width), width

    def _bits_at(self, width: int) -> int:
        if width == self._width or not self._bits:
            return self._bits
        return int.from_bytes(b"".join(bitmap.ljust(width // 8, b"\0") for bitmap in self.bitmaps()), "little")

    def _layer_count(self) -> int:
        return -(-self._bits.bit_length() // self._width)


NO_EXPERTS = ExpertSet()


def union(sets: Iterable[ExpertSet]) -> ExpertSet:
    """Return the experts that are in any of some sets."""
    by_width: dict[int, int] = {}
    for experts in sets:
        if experts._bits:
            by_width[experts._width] = by_width.get(experts._width, 0) | experts._bits
    found = NO_EXPERTS
    for width, bits in by_width.items():
        found |= ExpertSet(bits, width)
    return found


def indices_of(bits: int) -> list[int]:
    """Return the positions of the bits that are set in a number, in ascending order."""
    return [index for index, digit in enumerate(reversed(f"{bits:b}")) if digit == "1"]


class ExpertMap[V: Hashable]:
    """Gives some experts a value each. An operation takes time in proportion to the number of distinct values.

    Attributes:
        experts: The experts that have a value.
    """

    def __init__(self) -> None:
        self.experts = NO_EXPERTS
        self._groups: dict[V, ExpertSet] = {}

    def get(self, expert: ExpertId) -> V | None:
        """Return one expert's value, or None if it has none."""
        return next((value for value, experts in self._groups.items() if expert in experts), None)

    def groups(self, among: ExpertSet | None = None) -> list[tuple[V, ExpertSet]]:
        """Return each value with the experts that have it, of all experts or only of those in ``among``."""
        if among is None:
            return list(self._groups.items())
        if not among & self.experts:
            return []
        return [(value, some) for value, experts in self._groups.items() if (some := experts & among)]

    def split(self, experts: ExpertSet, default: V) -> list[tuple[V, ExpertSet]]:
        """Like `groups`, with ``default`` for the experts that have no value."""
        rest = experts - self.experts
        return self.groups(experts) + ([(default, rest)] if rest else [])

    def put(self, experts: ExpertSet, value: V) -> None:
        """Give some experts a value, in place of any that they have."""
        if experts:
            self.remove(experts)
            self._groups[value] = self._groups.get(value, NO_EXPERTS) | experts
            self.experts |= experts

    def remove(self, experts: ExpertSet) -> None:
        """Take away the values of some experts."""
        if experts & self.experts:
            self._groups = {value: rest for value, some in self._groups.items() if (rest := some - experts)}
            self.experts -= experts

    def follow(self, experts: ExpertSet, value: V) -> None:
        """Keep the values of only these experts, and give ``value`` to those of them that have none."""
        self.remove(self.experts - experts)
        self.put(experts - self.experts, value)


class ExpertSizes:
    """The size of each of a model's experts.

    Attributes:
        experts: All experts.
        total_bytes: Their size together.
        largest_bytes: The size of the largest.
    """

    def __init__(self, expert_bytes: Mapping[ExpertId, int]) -> None:
        by_size: dict[int, list[ExpertId]] = {}
        for expert, size_bytes in expert_bytes.items():
            by_size.setdefault(size_bytes, []).append(expert)
        groups = {size_bytes: ExpertSet.of(by_size[size_bytes]) for size_bytes in sorted(by_size, reverse=True)}
        self.experts = union(groups.values())
        # The intersection gives all sets one width, at which operations are fastest.
        self._groups = [(size_bytes, experts & self.experts) for size_bytes, experts in groups.items()]
        self.total_bytes = self.bytes_of(self.experts)
        self.largest_bytes = max(groups, default=0)

    def groups(self, among: ExpertSet) -> list[tuple[int, ExpertSet]]:
        """Return each size in bytes with those of some experts that have it, the largest first."""
        return [(size_bytes, some) for size_bytes, experts in self._groups if (some := experts & among)]

    def bytes_of(self, experts: ExpertSet) -> int:
        """Return the size of some experts together."""
        return sum(size_bytes * len(some) for size_bytes, some in self.groups(experts))

    def larger_than(self, limit_bytes: float) -> ExpertSet:
        """Return the experts that are larger than this."""
        return union(experts for size_bytes, experts in self._groups if size_bytes > limit_bytes)

    def fitting(self, experts: ExpertSet, free_bytes: int) -> ExpertSet:
        """Return as many of some experts as fit into so many bytes: the largest first, and of those the lowest."""
        chosen = NO_EXPERTS
        for size_bytes, some in self.groups(experts):
            taken = some.first(free_bytes // size_bytes)
            free_bytes -= size_bytes * len(taken)
            chosen |= taken
        return chosen

    def batch(self, experts: ExpertSet, batch_bytes: int) -> ExpertSet:
        """Return the lowest of some experts, with more of its layer and size up to ``batch_bytes`` in total."""
        lowest = experts.lowest()
        size_bytes, alike = next(group for group in self._groups if lowest in group[1])
        return (experts & alike).in_layer(lowest.layer).first(max(1, batch_bytes // size_bytes))

    def batches(self, experts: ExpertSet, batch_bytes: int) -> Iterator[ExpertSet]:
        """Divide some experts into batches as `batch` does, in ascending order."""
        while experts:
            batch = self.batch(experts, batch_bytes)
            experts -= batch
            yield batch


class ExpertNumbers:
    """Gives every expert a whole number, which is 0 at first.

    Attributes:
        digits: For each binary digit from the lowest on, the experts whose number has a 1 there.
    """

    def __init__(self, digits: Iterable[ExpertSet] = ()) -> None:
        self.digits = list(digits)

    @classmethod
    def of(cls, groups: Sequence[tuple[int, ExpertSet]]) -> ExpertNumbers:
        """Give each of some disjoint sets its number."""
        length = max((number.bit_length() for number, _ in groups), default=0)
        return cls(union(experts for number, experts in groups if number >> digit & 1) for digit in range(length))

    def add_one(self, experts: ExpertSet) -> None:
        """Raise the numbers of some experts by one."""
        carry = experts
        for place, digit in enumerate(self.digits):
            if not carry:
                return
            self.digits[place] = digit ^ carry
            carry &= digit
        if carry:
            self.digits.append(carry)

    def ascending(self, among: ExpertSet) -> Iterator[tuple[int, ExpertSet]]:
        """Yield each number with those of some experts that have it, the lowest first."""
        undecided = [(len(self.digits), 0, among)] if among else []
        while undecided:
            place, number, experts = undecided.pop()
            if place == 0:
                yield number, experts
                continue
            if ones := experts & self.digits[place - 1]:
                undecided.append((place - 1, 2 * number + 1, ones))
            if zeros := experts - ones:
                undecided.append((place - 1, 2 * number, zeros))
