"""Some minutes of chaos on real processes; `make chaos` for ten."""

import pytest
from click.testing import CliRunner

from meshmoe.cli.main import cli
from meshmoe.lab.models.tiny import make_tiny_checkpoint

pytestmark = [pytest.mark.mesh, pytest.mark.soak]


def test_every_promise_is_kept(tmp_path):
    model = make_tiny_checkpoint("qwen3_moe", tmp_path / "model")
    image = tmp_path / "run.svg"
    flags = (
        "--seed",
        1,
        "--duration",
        "120s",
        "--nodes",
        4,
        "--model",
        model,
        "--tokens",
        12,
        "--timeline",
        image,
    )
    result = CliRunner().invoke(cli, ["chaos", *map(str, flags)])
    assert result.exit_code == 0, result.output + result.stderr
    assert "every promise was kept" in result.output
    assert image.read_text().startswith("<svg")
