from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import Result

from meshmoe.lab.models.packers import gptq, pack_checkpoint
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.library.removal import mark_in_use


def test_info_counts_machines(invoke: Callable[..., Result]) -> None:
    found = json.loads(invoke("model", "info", "--json").stdout)
    assert (found["family"], found["moe_layers"], found["top_k"]) == ("qwen3_moe", 8, 4)
    assert sum(found["experts_per_layer"]) == 256
    assert found["expert_bytes_total"] == sum(32 * size for size in found["expert_bytes"])
    third = next(fit for fit in found["fits"] if fit["profile"] == "third")
    assert (third["nodes_one_copy"], third["nodes_two_copies"]) == (3, 5)  # 45 % each
    pi = next(fit for fit in found["fits"] if fit["profile"] == "pi5-8gb")
    assert (pi["nodes_one_copy"], pi["nodes_two_copies"], pi["trunk_fits"]) == (1, 2, True)


def test_info_for_people(invoke: Callable[..., Result]) -> None:
    done = invoke("model", "info")
    assert done.exit_code == 0
    for words in ("8 layers x 32", "72.0 KiB each", "pi5-8gb", "meshmoe plan"):
        assert words in done.stdout
    assert "third" not in done.stdout


def test_info_of_something_else(invoke: Callable[..., Result], tmp_path: Path) -> None:
    done = invoke("model", "info", str(tmp_path))
    assert done.exit_code != 0
    assert str(tmp_path) in done.stderr
    assert len(done.stderr.strip().splitlines()) == 1


def test_an_adapter_alone(invoke: Callable[..., Result], tmp_path: Path) -> None:
    (tmp_path / "adapter_config.json").write_text("{}")
    assert f"{tmp_path} is an adapter, not a model: merge it" in invoke("model", "info", str(tmp_path)).stderr


def test_info_lists_formats_and_refuses_what_a_node_would(invoke: Callable[..., Result], tmp_path: Path) -> None:
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path / "tiny")
    found = json.loads(invoke("model", "info", "--json", str(directory)).stdout)
    assert (found["formats"], found["weight_bits"]) == (["F32"], 32)
    pack_checkpoint(directory, gptq(4), {"quant_method": "gptq"})
    assert "qwen3_moe in F32 and INT4, 9.3 bits/weight" in invoke("model", "info", str(directory)).stdout
    tokenizer = directory / "tokenizer.json"
    tokenizer.write_text("version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 1\n")
    assert f"{tokenizer} is a Git LFS pointer" in invoke("model", "info", str(directory)).stderr
    for path in directory.glob("*token*"):
        path.unlink()
    assert "tokenizer" in invoke("model", "info", str(directory)).stderr


def test_list_shows_the_size_of_each_model(
    invoke: Callable[..., Result], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for variable in ("XDG_CACHE_HOME", "XDG_STATE_HOME", "XDG_DATA_HOME"):
        monkeypatch.setenv(variable, str(tmp_path / variable))
    assert "no models but the bundled one" in invoke("model", "list").stdout
    for place in (
        "XDG_DATA_HOME/meshmoe/models/Tiny/model.safetensors",
        "XDG_STATE_HOME/meshmoe/box/models/0123456789abcdef0123/experts/000-001.bin",
        "XDG_CACHE_HOME/meshmoe/packed/Tiny-MoE-0123456789abcdef-bfloat16-1/000-001",
    ):
        (tmp_path / place).parent.mkdir(parents=True)
        (tmp_path / place).write_bytes(bytes(2048))
    (tmp_path / "XDG_DATA_HOME/meshmoe/models/Org").mkdir()
    (tmp_path / "XDG_DATA_HOME/meshmoe/models/Org/Tiny").symlink_to("../Tiny")
    found = json.loads(invoke("model", "list", "--json").stdout)
    assert [(row["model"], row["kind"], row["size_bytes"]) for row in found] == [
        ("Tiny", "fetched", 2048),
        ("Tiny-MoE", "packed", 2048),
        ("0123456789abcdef", "peers", 2048),
    ]
    store = tmp_path / "XDG_STATE_HOME/meshmoe/box/models/0123456789abcdef0123"
    store = store.rename(store.with_name(store.name * 2))
    (store / "manifest.msgpack").touch()
    (store / "name").write_text("Named-MoE")
    listed = invoke("model", "list").stdout
    assert "peers    Named-MoE" in listed
    assert "to free it: meshmoe model rm 0123456789abcdef" in listed
    assert "6.01 KiB in all, of which 4.01 KiB can be freed now" in listed
    mark_in_use(store, monkeypatch)
    assert "it is in use by a node" in invoke("model", "list").stdout
