"""Results of the placement comparison as Markdown."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from meshmoe.lab.bench.output import table
from meshmoe.lab.bench.placement.compare import Gap, Score
from meshmoe.planning.forecast import OURS


def score_tables(scores: Iterable[Score]) -> str:
    """Format one table per trace, capacity and link, with the scores by policy and redundancy."""
    groups: dict[tuple[str, str, str], list[Score]] = defaultdict(list)
    for score in scores:
        groups[score.trace, score.capacity, score.link].append(score)
    parts = []
    for (trace, capacity, link), members in groups.items():
        redundancies = sorted({score.redundancy for score in members})
        policies = list(dict.fromkeys(score.policy for score in members))
        found = {(score.policy, score.redundancy): score for score in members}
        rows = [[policy, *(_words(found[policy, redundancy]) for redundancy in redundancies)] for policy in policies]
        parts.append(f"{trace}, {capacity} capacity, {link}\n\n" + table(["", *(f"{r:g}" for r in redundancies)], rows))
    return "\n\n".join(parts)


def _words(score: Score) -> str:
    return (
        f"{score.rounds:.2f} / {score.hit:.2f} / {score.token_bytes / 1024:.1f} / "
        f"{score.token_ms:.2f} / {score.token_p99_ms:.2f} / {score.home_token_ms:.2f}"
    )


def verdicts(scores: Sequence[Score]) -> str:
    """Report in how many cells meshmoe's policy is best, and how many rounds it saves."""
    by_cell: dict[tuple[str, float, str, str], dict[str, Score]] = defaultdict(dict)
    for score in scores:
        by_cell[score.trace, score.redundancy, score.capacity, score.link][score.policy] = score
    lines = []
    for what in ("token_ms", "request_ms"):
        worse = []
        for cell, found in by_cell.items():
            best = min((s for s in found.values() if s.policy != OURS), key=lambda s: float(getattr(s, what)))
            ratio = getattr(found[OURS], what) / getattr(best, what)
            if ratio > 1.0005:
                worse.append(f"{cell[0]} {cell[1]:g} {cell[2]} {cell[3]}: {100 * (ratio - 1):.1f} % over {best.policy}")
        lines.append(
            f"{what}: below or equal every other policy in {len(by_cell) - len(worse)} of {len(by_cell)} cells"
        )
        lines += [f"- {line}" for line in worse]
    rows = []
    for redundancy in sorted({score.redundancy for score in scores}):
        row = [f"{redundancy:g}"]
        for other in ("DanceMoE", "EPLB global", "EPLB hierarchical"):
            saved = [
                1 - found[OURS].rounds / found[other].rounds for cell, found in by_cell.items() if cell[1] == redundancy
            ]
            row.append(f"{100 * min(saved):.0f} to {100 * max(saved):.0f} %")
        rows.append(row)
    header = ["redundancy", "fewer rounds than DanceMoE", "EPLB global", "EPLB hierarchical"]
    return "\n".join(lines) + "\n\n" + table(header, rows)


def gap_table(gaps: Sequence[Gap]) -> str:
    """Format each policy's time relative to the best known placement."""
    rows = [[f"{gap.redundancy:g}", gap.policy, f"{gap.ratio:.3f}", f"{gap.best_ms:.2f}"] for gap in gaps]
    return table(["redundancy", "policy", "time / best known", "best known, ms/token"], rows)
