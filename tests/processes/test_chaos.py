"""A short chaos run in which explicit flags override what the seed draws. `make chaos` runs for ten minutes."""

import pytest
from click.testing import CliRunner

from meshmoe.cli.main import cli
from meshmoe.lab.models.tiny import make_tiny_checkpoint

pytestmark = [pytest.mark.mesh, pytest.mark.soak]


def test_every_promise_is_kept(tmp_path):
    model = make_tiny_checkpoint("qwen3_moe", tmp_path / "model")
    image = tmp_path / "run.svg"
    flags = ["--seed", "2", "--duration", "30s", "--nodes", "3", "--model", str(model), "--timeline", str(image)]
    result = CliRunner().invoke(cli, ["chaos", *flags, "--join", "--weights 8bit"])
    assert result.exit_code == 0, result.output + result.stderr
    assert "every promise was kept" in result.output
    assert image.read_text().startswith("<svg")


def test_every_promise_is_kept_while_the_model_sleeps_wakes_and_is_switched(tmp_path):
    model = make_tiny_checkpoint("qwen3_moe", tmp_path / "model")
    flags = [
        "--seed",
        "3",
        "--duration",
        "90s",
        "--nodes",
        "3",
        "--model",
        str(model),
        "--only",
        "kill,partition,leave",
    ]
    result = CliRunner().invoke(cli, ["chaos", *flags, "--sleep", "--switch"])
    assert result.exit_code == 0, result.output + result.stderr
