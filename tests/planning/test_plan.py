"""``meshmoe plan`` and ``meshmoe bench placement`` as users call them."""

from __future__ import annotations

import json
from pathlib import Path
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner, Result

from meshmoe.cli.main import cli
from tests.model.sparse_models import gpt_oss_120b_gguf

TWO = """
[default_link]
preset = "wifi"
[nodes.a]
capacity = "70%"
domain = "prose"
[nodes.b]
capacity = "50%"
domain = "python"
"""


def invoke(*arguments: str) -> Result:
    return CliRunner().invoke(cli, arguments)


def test_plan_predicts_for_every_policy_and_draws(tmp_path: Path) -> None:
    (tmp_path / "two.toml").write_text(TWO)
    result = invoke("plan", str(tmp_path / "two.toml"), "--json", "--graph", str(tmp_path / "out.svg"))
    assert result.exit_code == 0, result.output
    found = {one["policy"]: one for one in json.loads(result.stdout)}
    assert len(found) == 7
    ours = found["meshmoe"]
    assert all(ours["token_ms"] < other["token_ms"] for other in found.values() if other is not ours)
    assert 0 < ours["rounds"] <= 2 and 0 < ours["hit"] < 1
    for node in ours["nodes"]:
        assert 0 < node["held_bytes"] <= node["capacity_bytes"] and node["layers"]
        assert node["saves_ms"] is None, "neither could go"
        assert node["token_ms"] > 6.0 * node["rounds"]  # each waits for 5 ms, and 1 ms of jitter
        assert "a pair would save less than 5%" in node["no_group"]
    assert ours["groups"] == []
    image = ElementTree.fromstring((tmp_path / "out.svg").read_text())
    bars = [e for e in image.iter() if e.attrib.get("fill") == "#4a7ab5"]
    assert len(bars) == 2 * 8


def test_plan_begins_with_the_model_whether_it_fits_and_its_speed(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "500")
    (tmp_path / "two.toml").write_text(TWO)
    output = invoke("plan", str(tmp_path / "two.toml")).stdout
    fits, speed, *_ = output.splitlines()
    assert fits.startswith("The bundled test model edge-12m (") and fits.endswith("fits in the memory of a and b.")
    assert speed.startswith("Requests at a: about") and "tokens/s" in speed
    assert "policy" not in output and "rounds" not in output


@pytest.mark.slow
def test_plan_shows_the_group_of_slow_wired_cpus(tmp_path: Path) -> None:
    (tmp_path / "slow.toml").write_text('memory_rate = "100MB/s"\ncapacity = "100%"')
    nodes = "".join(f"[nodes.{name}]\nprofile = '{tmp_path / 'slow.toml'}'\n" for name in "ab")
    (tmp_path / "two.toml").write_text(f'[default_link]\npreset = "lan"\n{nodes}')
    result = invoke("plan", str(tmp_path / "two.toml"), "-v")
    assert result.exit_code == 0, result.output
    assert "group: a, b compute layers 0-7 in parallel, 1." in result.stdout and "no group" not in result.stdout


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (TWO.replace('capacity = "70%"\n', ""), "node a has no capacity"),
        (TWO.replace("70%", "40%"), "cannot hold the model"),
        (TWO.replace("[default_link]\npreset = \"wifi\"\n", ""), "does not reach"),
    ],
)  # fmt: skip
def test_plan_says_what_is_wrong(tmp_path: Path, text: str, words: str) -> None:
    (tmp_path / "two.toml").write_text(text)
    result = invoke("plan", str(tmp_path / "two.toml"))
    assert result.exit_code != 0
    assert words in result.output + result.stderr


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ((), "give a model, a topology file, or both"),
        (("thre-rooms",), "there is no file thre-rooms: give a path, or one of"),
        (("no/home.toml",), "there is no file no/home.toml"),
        (("three-rooms", "org/a", "--model", "org/b"), "the model is given twice"),
    ],
)
def test_plan_refuses_wrong_arguments(arguments: tuple[str, ...], words: str) -> None:
    result = invoke("plan", *arguments)
    assert result.exit_code != 0
    assert words in result.output + result.stderr


@pytest.mark.slow
def test_a_machine_that_only_avoids_paging_is_not_called_needed(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "500")
    model = str(gpt_oss_120b_gguf(tmp_path))
    pc = '[nodes.pc]\nram = "48GB"\ngpu = "RTX 4070"\n'
    (tmp_path / "one.toml").write_text(pc)
    (tmp_path / "two.toml").write_text(f'{pc}[nodes.other]\nram = "64GB"\n')
    alone = invoke("plan", str(tmp_path / "one.toml"), model).stdout
    assert "paging: pc has no memory for" in alone and "memory_rate = 51.2GB/s is assumed" in alone
    assert "upper limit" in alone and "No other GPU has been measured" in alone
    first, other = json.loads(invoke("plan", str(tmp_path / "two.toml"), model, "--json").stdout)[-1]["nodes"]
    assert first["without"]["other"]["pages"] and other["saves_ms"] is not None


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--context", "128k")])
def test_a_row_without_a_machine_is_the_plan_for_the_others(tmp_path: Path, options) -> None:
    model = str(gpt_oss_120b_gguf(tmp_path))
    plans = []
    for names in ("a", "ab", "abc"):
        (tmp_path / "mesh.toml").write_text("".join(f'[nodes.{name}]\nram = "40GB"\n' for name in names))
        plans.append(json.loads(invoke("plan", str(tmp_path / "mesh.toml"), model, "--json", *options).stdout)[-1])
    for fewer, more, added in zip(plans, plans[1:], "bc", strict=False):
        row = more["nodes"][0]["without"][added]
        home = fewer["nodes"][0]
        assert row["tokens_per_s"] == pytest.approx(1e3 / home["token_ms"])
        assert row["first_token_s"] == pytest.approx(home["first_token_s"])
        assert row["context_tokens"] == fewer["context_tokens"] >= (131_072 if options else 16_384)


@pytest.mark.slow
def test_the_speed_without_a_laptop_is_that_of_the_desktop_alone(tmp_path: Path) -> None:
    model = str(gpt_oss_120b_gguf(tmp_path))
    pc = '[default_link]\npreset = "wifi"\n[nodes.pc]\nprofile = "desktop-24gb-gpu"\n'
    (tmp_path / "one.toml").write_text(pc)
    (tmp_path / "two.toml").write_text(f'{pc}[nodes.laptop]\nprofile = "laptop"\n')
    (alone,) = json.loads(invoke("plan", str(tmp_path / "one.toml"), model, "--json").stdout)[-1]["nodes"]
    helped, _ = json.loads(invoke("plan", str(tmp_path / "two.toml"), model, "--json").stdout)[-1]["nodes"]
    assert helped["without"]["laptop"]["tokens_per_s"] == pytest.approx(1e3 / alone["token_ms"], rel=0.01)
    assert helped["token_ms"] < alone["token_ms"]


@pytest.mark.slow
def test_a_model_alone_compares_the_bundled_machines(tmp_path: Path) -> None:
    result = invoke("plan", str(gpt_oss_120b_gguf(tmp_path)), "--json")
    speeds = {one["profile"]: one["speeds"] for one in json.loads(result.stdout)}
    assert "third" not in speeds
    assert speeds["desktop-12gb-gpu"]["pages"] and not speeds["unified-128gb"]["pages"]
