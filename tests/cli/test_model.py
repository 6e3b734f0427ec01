from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import Result

from meshmoe.lab.models.tiny import make_tiny_checkpoint
from tests.model.formats.packers import gptq, pack_checkpoint


def test_info_counts_machines(invoke: Callable[..., Result]) -> None:
    found = json.loads(invoke("show", "--json").stdout)
    assert (found["family"], found["moe_layers"], found["top_k"]) == ("qwen3_moe", 8, 4)
    assert sum(found["experts_per_layer"]) == 256
    assert found["expert_bytes_total"] == sum(32 * size for size in found["expert_bytes"])
    third = next(fit for fit in found["fits"] if fit["profile"] == "third")
    assert (third["nodes_one_copy"], third["nodes_two_copies"]) == (3, 5)  # 45 % each
    pi = next(fit for fit in found["fits"] if fit["profile"] == "pi5-8gb")
    assert (pi["nodes_one_copy"], pi["nodes_two_copies"], pi["trunk_fits"]) == (1, 2, True)


def test_info_for_people(invoke: Callable[..., Result]) -> None:
    done = invoke("show", "--profiles")
    assert done.exit_code == 0
    for words in ("8 layers x 32", "72.0 KiB each", "pi5-8gb", "meshmoe plan"):
        assert words in done.stdout
    assert "third" not in done.stdout


def test_info_of_something_else(invoke: Callable[..., Result], tmp_path: Path) -> None:
    done = invoke("show", str(tmp_path))
    assert done.exit_code != 0
    assert str(tmp_path) in done.stderr
    assert len(done.stderr.strip().splitlines()) == 1


def test_an_adapter_alone(invoke: Callable[..., Result], tmp_path: Path) -> None:
    (tmp_path / "adapter_config.json").write_text("{}")
    assert f"{tmp_path} is an adapter, not a model: merge it" in invoke("show", str(tmp_path)).stderr


def test_info_lists_formats_and_refuses_what_a_node_would(invoke: Callable[..., Result], tmp_path: Path) -> None:
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path / "tiny")
    found = json.loads(invoke("show", "--json", str(directory)).stdout)
    assert (found["formats"], found["weight_bits"]) == (["F32"], 32)
    pack_checkpoint(directory, gptq(4), {"quant_method": "gptq"})
    assert "qwen3_moe in F32 and INT4, 9.3 bits/weight" in invoke("show", str(directory)).stdout
    tokenizer = directory / "tokenizer.json"
    tokenizer.write_text("version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 1\n")
    assert f"{tokenizer} is a Git LFS pointer" in invoke("show", str(directory)).stderr
    for path in directory.glob("*token*"):
        path.unlink()
    assert "tokenizer" in invoke("show", str(directory)).stderr


def test_list_shows_unfinished_downloads_and_packed_copies(
    invoke: Callable[..., Result], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for variable in ("XDG_CACHE_HOME", "XDG_STATE_HOME", "XDG_DATA_HOME"):
        monkeypatch.setenv(variable, str(tmp_path / variable))
    store = f"XDG_STATE_HOME/meshmoe/box/models/{'0123456789abcdef0123' * 2}"
    for place, content in {
        "XDG_DATA_HOME/meshmoe/models/Tiny/.model.safetensors.0123456789abcdef.part": bytes(2048),
        f"{store}/experts/000-001.bin": bytes(1015),
        f"{store}/manifest.msgpack": b"",
        f"{store}/name": b"Named-MoE",
        "XDG_CACHE_HOME/meshmoe/packed/Other-Name-0123456789abcdef-bfloat16-1/000-001": bytes(4096),
        "XDG_CACHE_HOME/meshmoe/packed/Gone-fedcba9876543210-bfloat16-1/000-001": bytes(3072),
    }.items():
        (tmp_path / place).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / place).write_bytes(content)
    (tmp_path / "XDG_DATA_HOME/meshmoe/models/Org").mkdir()
    (tmp_path / "XDG_DATA_HOME/meshmoe/models/Org/Tiny").symlink_to("../Tiny")

    def listed() -> dict[str, tuple[object, ...]]:
        rows = [row for row in json.loads(invoke("list", "--json").stdout) if row["place"] != "bundled"]
        return {
            row["name"]: (row["place"], row["size_bytes"], row["packed_bytes"], row["is_interrupted"]) for row in rows
        }

    assert listed() == {
        "Org/Tiny": ("fetched", 2048, 0, True),
        "Named-MoE": ("peers", 1024, 4096, False),
        "Gone": ("packed", 0, 3072, False),
    }
    lines = " ".join(invoke("list").stdout.split())
    assert "Org/Tiny 2.00 KiB unfinished download: `meshmoe pull Org/Tiny` resumes it" in lines
    assert "Named-MoE 1.00 KiB copied from the mesh, 4.00 KiB packed" in lines
    assert invoke("rm", "Org/Tiny", "Gone").exit_code == 0
    assert list(listed()) == ["Named-MoE"]


def test_unshare_asks_the_node(invoke: Callable[..., Result], monkeypatch: pytest.MonkeyPatch) -> None:
    asked = []

    def post(_client, *request):
        asked.append(request)
        return b'{"model": "Org/Tiny"}'

    monkeypatch.setattr("meshmoe.cli.client.NodeClient.post", post)
    assert invoke("model", "unshare", "tiny").stdout == "the mesh no longer shares Org/Tiny\n"
    assert asked == [("/mesh/model", {"name": "tiny"}, "DELETE")]
