"""Nests a function's blocks as Vulkan requires.

A block stands inside its immediate dominator, or behind the loops that contain the dominator but not the block. The
threads of a warp therefore meet again as early as they can, which shuffles and barriers need.
"""

from __future__ import annotations

from meshmoe.native.vulkan.translator.llvm import Function


class Nesting:
    """The place of each reachable block.

    Attributes:
        entry: The first block.
        predecessors: The blocks that branch to each block.
        loops: The blocks of each loop by its header, outer loops first.
        innermost: The header of the smallest loop that contains a block, for those that are in one.
        within: The blocks that follow each block in its own scope, in order.
        behind: The blocks that follow each loop, by its header.
    """

    def __init__(self, function: Function) -> None:
        self.entry = next(iter(function.blocks))
        self.predecessors: dict[str, list[str]] = {self.entry: []}
        self._rank = {block: at for at, block in enumerate(self._reverse_postorder(function))}
        self.loops = dict[str, set[str]]()
        self.innermost = dict[str, str]()
        self.within: dict[str, list[str]] = {block: [] for block in self._rank}
        self.behind: dict[str, list[str]] = {block: [] for block in self._rank}
        dominators = dict[str, str]()
        for block in list(self._rank)[1:]:
            dominators[block] = dominator = self._dominator(block, dominators)
            self._find_loop(block)
            left = [header for header, inside in self.loops.items() if dominator in inside and block not in inside]
            (self.behind[left[0]] if left else self.within[dominator]).append(block)

    def is_backward(self, source: str, target: str) -> bool:
        """Return whether a branch starts another turn of a loop."""
        return self._rank[target] <= self._rank[source]

    def _reverse_postorder(self, function: Function) -> list[str]:
        order = list[str]()

        def visit(block: str) -> None:
            for target in reversed(dict.fromkeys(function.blocks[block][-1].labels)):
                is_new = target not in self.predecessors
                self.predecessors.setdefault(target, []).append(block)
                if is_new:
                    visit(target)
            order.append(block)

        visit(self.entry)
        return order[::-1]

    def _dominator(self, block: str, dominators: dict[str, str]) -> str:
        found, *others = (one for one in self.predecessors[block] if not self.is_backward(one, block))
        for other in others:
            while other != found:
                if self._rank[found] > self._rank[other]:
                    found = dominators[found]
                else:
                    other = dominators[other]
        return found

    def _find_loop(self, header: str) -> None:
        pending = [one for one in self.predecessors[header] if self.is_backward(one, header)]
        if not pending:
            return
        self.loops[header] = inside = {header}
        while pending:
            if (block := pending.pop()) not in inside:
                inside.add(block)
                pending += self.predecessors[block]
        if self.entry in inside:
            raise NotImplementedError("a loop with two entries")
        self.innermost |= dict.fromkeys(inside, header)
