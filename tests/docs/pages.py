"""Lists the pages, and the code in their text."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
FENCE = re.compile(
    r"(?:<!-- (?:not run: (?P<why>[^>]+)|on (?P<machine>\w+)|run by: (?P<test>\w+)) -->\n+)?"
    r"^(?P<indent> *)```(?P<language>sh|python)\n(?P<body>.*?)^ *```$",
    re.MULTILINE | re.DOTALL,
)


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


def is_placeholder(word):
    return bool(re.search(r"\b[A-Z]{2,}\b|^[A-Z]$|\.\.\.", word))


@dataclass(frozen=True)
class Block:
    """A fenced block of a page."""

    page: str
    line: int
    language: str
    body: str
    why_not: str | None
    test: str | None

    @property
    def commands(self) -> list[str]:
        """Its shell commands, continuation lines joined, comments and heredocs' bodies left out."""
        joined = self.body.replace("\\\n", " ")
        lines = [re.sub(r"\s+#.*$", "", line).strip() for line in joined.splitlines()]
        return [line for line in lines if line and not line.startswith("#")]

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"


def blocks() -> Iterator[Block]:
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        for match in FENCE.finditer(text):
            body = "".join(line.removeprefix(match["indent"]) for line in match["body"].splitlines(keepends=True))
            line = text.count("\n", 0, match.start("language")) + 1
            why_not = "another test runs it" if match["machine"] or match["test"] else match["why"]
            yield Block(str(page.relative_to(ROOT)), line, match["language"], body, why_not, match["test"])
