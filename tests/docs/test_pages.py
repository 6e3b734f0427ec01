"""The pages hang together: generated ones are current, links lead somewhere, and the site builds."""

from __future__ import annotations

import importlib.util
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.message_page import PAGE, page
from tests.docs.pages import PAGES, ROOT, listed_under, manual
from tests.docs.reference_page import REFERENCE, reference


def test_the_message_reference_is_current() -> None:
    assert PAGE.read_text(encoding="utf-8") == page(), "run `python -m tests.docs.message_page`"


def test_the_reference_of_commands_and_settings_is_current() -> None:
    assert REFERENCE.read_text(encoding="utf-8") == reference(), "run `python -m tests.docs.reference_page`"


@pytest.mark.parametrize("source", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_lead_somewhere(source: Path) -> None:
    text = re.sub(r"```.*?```", "", source.read_text(encoding="utf-8"), flags=re.DOTALL)
    for target in re.findall(r"\]\(([^)\s]+)\)", text):
        path, _, anchor = target.partition("#")
        if re.match(r"[a-z]+:", target):
            continue
        file = (source.parent / path).resolve() if path else source
        assert file.exists(), f"{target} leads nowhere"
        if anchor and file.suffix == ".md":
            headings = re.findall(r"^#+ (.*)$", file.read_text(encoding="utf-8"), re.MULTILINE)
            assert anchor in {anchor_of(heading) for heading in headings}, f"{target}: no such heading"


def test_every_page_is_either_for_users_or_for_contributors() -> None:
    records = listed_under("Decision records", ROOT / "docs" / "decisions" / "README.md")
    assert listed_under("For contributors") | records == set(PAGES) - manual() - {REFERENCE}


def anchor_of(heading: str) -> str:
    """As GitHub and MkDocs make it."""
    return re.sub(r"\s", "-", re.sub(r"[^\w\s-]", "", heading.lower()).strip())


@pytest.mark.slow
@pytest.mark.skipif(importlib.util.find_spec("mkdocs") is None, reason="the docs extra is not installed")
def test_the_site_builds(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--quiet", "--site-dir", str(tmp_path / "site")]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    for name in ("index.html", "comparison/index.html", "api/index.html", "messages/index.html"):
        built = (tmp_path / "site" / name).read_text(encoding="utf-8")
        # Fonts and scripts of elsewhere would tell it who reads the page.
        assert not re.findall(r'(?:src|href)="https?://(?:fonts|cdn|unpkg)[^"]*"', built)
    assert "AsyncStream" in (tmp_path / "site" / "python-reference" / "index.html").read_text(encoding="utf-8")
