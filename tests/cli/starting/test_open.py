"""``meshmoe open`` passes its link to the browser in a private file."""

import os
import sys
from pathlib import Path
from urllib.parse import unquote

import pytest

from meshmoe.cli.starting.page import Link


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has snaps")
@pytest.mark.parametrize(
    ("entry", "folder"), [("firefox_firefox.desktop", "snap/firefox/common"), ("firefox.desktop", "tmp")]
)
def test_the_file_is_where_the_default_browser_can_read_it(invoke, tmp_path, monkeypatch, entry, folder):
    (tmp_path / "snap/firefox/common").mkdir(parents=True)
    (tmp_path / "xdg-settings").write_text(f"#!/bin/sh\necho {entry}\n")
    (tmp_path / "xdg-settings").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("DISPLAY", ":0")
    monkeypatch.delenv("BROWSER", raising=False)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "tmp"))
    monkeypatch.setattr("meshmoe.cli.starting.page.new_link", lambda _: Link("http://127.0.0.1:20000", "abc"))
    opened = []
    monkeypatch.setattr("webbrowser.open", opened.append)
    assert invoke("open").stdout == "http://127.0.0.1:20000/#secret=abc\n"
    file = Path(unquote(opened[0].removeprefix("file://")))
    assert file.parents[1] == tmp_path / folder
    assert "#secret=abc" in file.read_text()
    assert file.stat().st_mode & 0o077 == 0
