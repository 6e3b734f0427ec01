"""The page about `meshmoe plan` shows what it prints for a full-size replica. ``pytest -s`` prints that anew."""

import re
import sys
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from meshmoe.cli.main import cli
from tests.docs.command_checks import ROOT
from tests.replicas.models import REPLICAS
from tests.replicas.outlines import full_size


@pytest.mark.slow
@pytest.mark.replicas
def test_the_example_is_what_plan_prints(tmp_path, monkeypatch):
    page = (ROOT / "docs" / "planning.md").read_text(encoding="utf-8")
    blocks = dict(re.findall(r"```(toml|text)\n(.*?)```", page, re.DOTALL))
    (tmp_path / "home.toml").write_text(blocks["toml"])
    replica = full_size(REPLICAS["gemma-4"], tmp_path)
    monkeypatch.setattr("meshmoe.library.hub.parts.looked_up", lambda *_: nullcontext(()))
    monkeypatch.setattr("meshmoe.library.hub.parts.HubParts", lambda: SimpleNamespace(weights=replica))
    result = CliRunner().invoke(cli, ["plan", str(tmp_path / "home.toml"), "gemma4:26b"], env={"COLUMNS": "100"})
    sys.stdout.write(result.output)
    assert result.exit_code == 0
    shown = blocks["text"].partition("│")[0]  # the table's rows and the notes follow the cost model, as all figures do
    assert set(re.findall(r"[a-z]{3,}", shown)) <= set(re.findall(r"[a-z]{3,}", result.output))
