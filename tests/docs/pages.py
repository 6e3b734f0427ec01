"""Lists the pages, and the code in their text."""

import re
from collections.abc import Iterable, Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]


def listed_under(heading: str, index: Path = ROOT / "docs" / "index.md") -> set[Path]:
    """The pages that one section of an index links to."""
    section = index.read_text(encoding="utf-8").split(f"# {heading}\n")[1].split("\n#")[0]
    return {index.parent / name for name in re.findall(r"\]\(([^)#]+\.md)\)", section)}


def manual() -> set[Path]:
    return {ROOT / "README.md", ROOT / "docs" / "index.md", *listed_under("User's manual")}


def inline_code(pages: Iterable[Path]) -> Iterator[str]:
    """Yield what stands between backticks, outside of the fenced blocks."""
    for page in pages:
        yield from re.findall(r"`([^`\n]+)`", re.sub(r"(?s)```.*?```", "", page.read_text(encoding="utf-8")))
