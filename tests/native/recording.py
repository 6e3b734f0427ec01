"""Calls of the C library, written down with all memory that they read, so that `replay.c` can repeat them elsewhere."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterable
from ctypes import Array, Structure, addressof, sizeof, string_at
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor

from meshmoe.native.library import ROW, library
from meshmoe.native.matrix import PANEL

IMAGE = 0x10400000
"""Where the memory lies there."""

_LINE = 64


class Recording:
    """Stands before the library.

    Attributes:
        name: What the calls from now on are named.
        calls: How many there were.
        image: The memory, beginning with the address of the last call. Each call has that of the one before.
    """

    def __init__(self) -> None:
        self.name, self.calls, self.image = "", 0, bytearray(_LINE)

    def __getattr__(self, name: str) -> Any:
        return getattr(library(), name)

    def meshmoe_pack(self, source: Any, table: Any, panels: int) -> None:
        """A matrix is packed."""
        there = self._keep(sys._getframe(1).f_locals.values())
        library().meshmoe_pack(source, table, panels)
        packed = string_at(panels, table._obj.panel_bytes * -(-table._obj.outputs // PANEL))
        self._note("pack", there(addressof(source._obj)), there(addressof(table._obj)), there(panels), packed)

    def meshmoe_product(self, threads: int | None, matrix: int, x: int, rows: int, y: int) -> int:
        """Rows are multiplied with a matrix."""
        caller = sys._getframe(1).f_locals
        there = self._keep(caller.values())
        done = int(library().meshmoe_product(threads, matrix, x, rows, y))
        self._note("multiply", there(matrix), there(x), rows, string_at(y, caller["y"].nbytes))
        return done

    def meshmoe_run(self, model: Any, workspace: Any, begin: int, end: int) -> int:
        """All layers are computed for the rows of a batch, which all want logits."""
        count = workspace._obj.count
        rows = np.frombuffer(string_at(workspace._obj.rows, count * np.dtype(ROW).itemsize), np.uint8)
        # The caller knows the model, and the batch above `run_pass` knows where the KV cache lies.
        there = self._keep([*sys._getframe(1).f_locals.values(), *sys._getframe(3).f_locals.values(), rows])
        found = int(library().meshmoe_run(model, workspace, begin, end))
        assert (begin, found) == (0, model._obj.layer_count)
        wide = -(-model._obj.head.outputs // PANEL) * PANEL
        logits = string_at(workspace._obj.logits, 4 * count * wide)
        self._note("run", there(addressof(model._obj)), there(rows.ctypes.data), count, logits)
        return found

    def meshmoe_encode(self, encoder: Any, batch: Any, workspace: Any, begin: int, end: int) -> int:
        """One layer of an encoder is computed."""
        caller = sys._getframe(1).f_locals
        there = self._keep([caller["self"]._tables, caller["batch"]])
        done = int(library().meshmoe_encode(encoder, batch, workspace, begin, end))
        found = caller["batch"].x.numpy().tobytes()
        self._note("encode", there(addressof(encoder._obj)), there(addressof(batch._obj)), begin, found)
        return done

    def _note(self, function: str, first: int, second: int, third: int, expected: bytes) -> None:
        texts = [self._put(text) for text in (f"wrong: {self.name}\0".encode(), function.encode() + b"\0", expected)]
        call = (int.from_bytes(self.image[:8], "little"), *texts[:2], first, second, third, texts[2], len(expected))
        self.image[:8] = self._put(np.array(call, np.uint64).tobytes()).to_bytes(8, "little")
        self.calls += 1

    def _put(self, content: bytes) -> int:
        at = len(self.image)
        self.image += content + bytes(-len(content) % _LINE)
        return IMAGE + at

    def _keep(self, roots: Iterable[object]) -> Callable[[int], int]:
        """Copy all memory that objects know of; returns what tells where an address of here lies there."""
        blocks = _blocks(roots)
        begins = np.array([begin for begin, _ in blocks], np.uint64)
        ends = np.array([end for _, end in blocks], np.uint64)
        first = len(self.image)
        # Each as far from a line's beginning as it is here.
        places = [
            self._put(bytes(begin % _LINE) + string_at(begin, end - begin)) + begin % _LINE for begin, end in blocks
        ]
        moves = np.array(places, np.uint64) - begins

        def moved(numbers: Any) -> Any:
            """Numbers, with those that are addresses of one of the blocks moved."""
            at = np.maximum(np.searchsorted(begins, numbers, "right"), 1) - 1
            return np.where((begins[at] <= numbers) & (numbers < ends[at]), numbers + moves[at], numbers)

        self.image[first:] = moved(np.frombuffer(self.image[first:], np.uint64)).tobytes()
        return lambda address: int(moved(np.array([address], np.uint64))[0])


def _blocks(roots: Iterable[object]) -> list[tuple[int, int]]:
    """Beginnings and ends of all tensors, arrays and structures that can be reached from some objects."""
    seen, ahead, found = set[int](), list(roots), set[tuple[int, int]]()
    while ahead:
        one = ahead.pop()
        if id(one) in seen or isinstance(one, type | ModuleType | FunctionType | BuiltinFunctionType):
            continue
        seen.add(id(one))
        if isinstance(one, Tensor):
            storage = one.untyped_storage()
            found.add((storage.data_ptr(), storage.data_ptr() + storage.nbytes()))
        elif isinstance(one, np.ndarray):
            found.add((one.ctypes.data, one.ctypes.data + one.nbytes))
            ahead.append(one.base)
        elif isinstance(one, Structure | Array):
            found.add((addressof(one), addressof(one) + sizeof(one)))
        ahead += gc.get_referents(one)
    whole: list[tuple[int, int]] = []
    for begin, end in sorted(found, key=lambda block: (block[0], -block[1])):
        if begin and begin < end and (not whole or end > whole[-1][1]):  # else it is a part of another one
            whole.append((begin, end))
    return whole
