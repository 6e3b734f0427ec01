"""The rules that turn a name, tag or URL into files."""

from __future__ import annotations

import pytest

from meshmoe.core.errors import CheckpointError
from meshmoe.model.files.names import (
    AmbiguousModelError,
    choose_gguf,
    choose_mmproj,
    choose_safetensors,
    parse_hub_name,
)

HUB = "https://huggingface.co/a/b"


@pytest.mark.parametrize(
    ("text", "name"),
    [
        (f"{HUB}/blob/main/m-Q2_K.gguf", "a/b:m-Q2_K.gguf"),
        (f"{HUB}/resolve/main/Q8_0/m%2B-00002-of-00002.gguf?download=true", "a/b:Q8_0/m+-00002-of-00002.gguf"),
        (f"{HUB}?show_file_info=m-Q2_K.gguf", "a/b:m-Q2_K.gguf"),
        (f"{HUB}/tree/main/Q8_0", "a/b:Q8_0"),
        (f"{HUB}/tree/4.0bpw", "a/b@4.0bpw"),
        (f"{HUB}/tree/refs%2Fpr%2F3", "a/b@refs/pr/3"),
        (f"{HUB}/blob/refs/pr/3/m.gguf", "a/b:m.gguf@refs/pr/3"),
        (f"{HUB}/commit/0123abc", "a/b@0123abc"),
        (f"{HUB}/blob/main/config.json#L3", "a/b"),
        (f"{HUB}/blob/main/model-00001-of-00002.safetensors", "a/b"),
        (f"{HUB}/blob/main/fp8/model.safetensors", "a/b:fp8/model.safetensors"),
        (f"{HUB}/discussions/4", "a/b"),
        (f"{HUB}.git", "a/b"),
        ("hf.co/a/b:Q8_0", "a/b:Q8_0"),
        ("hf.co/a/b:latest", "a/b"),
        ("hf://a/b@v2/m.gguf", "a/b:m.gguf@v2"),
        ("https://mirror.lan/proxy/hf/a/b/blob/main/m.gguf", "a/b:m.gguf"),
    ],
)
def test_a_url_keeps_its_file_and_revision(text: str, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_ENDPOINT", "https://mirror.lan/proxy/hf")
    assert str(parse_hub_name(text)) == name
    assert parse_hub_name(name) == parse_hub_name(text)


@pytest.mark.parametrize("url", ["https://huggingface.co/datasets/a/b", "https://huggingface.co/a", "http://[x/a/b"])
def test_other_urls_are_refused(url: str) -> None:
    with pytest.raises(CheckpointError, match="is not the URL of a model"):
        parse_hub_name(url)


@pytest.mark.parametrize(
    ("files", "tag", "wanted"),
    [
        ("m-UD-Q4_K_M m-Q4_K_M", "", "m-Q4_K_M"),
        ("m-UD-Q4_K_M m-Q4_K_M", "ud-q4_k_m", "m-UD-Q4_K_M"),
        ("m-BF16 m-F16 mmproj-F16", "F16", "m-F16"),
        ("m-Q8_0 m-MXFP4_MOE", "", "m-MXFP4_MOE"),
        ("m-Q2_K big-m-Q2_K", "m-Q2_K", "m-Q2_K"),
        ("m-q8_0-imat m-q2_k-imat", "Q8_0", "m-q8_0-imat"),
        ("m-imatrix-Q2_K imatrix", "", "m-imatrix-Q2_K"),
        ("m-Q8_0 m-Q8_0-00001-of-00002 m-Q8_0-00002-of-00002", "Q8_0", "m-Q8_0"),
        ("old/m-Q4_0 m-Q4_0", "m-Q4_0.gguf", "m-Q4_0"),
        ("old/m-Q4_0 m-Q4_0", "old", "old/m-Q4_0"),
        ("m-00001-of-00002 m-00002-of-00002", "m-00002-of-00002.gguf", "m-00001-of-00002 m-00002-of-00002"),
    ],
)
def test_a_tag_selects_one_gguf_model(files: str, tag: str, wanted: str) -> None:
    found = choose_gguf("a/b", [f"{name}.gguf" for name in files.split()], tag)
    assert found == [f"{name}.gguf" for name in wanted.split()]


@pytest.mark.parametrize(
    ("files", "tag", "message"),
    [
        ("m-4B-Q4_K_M m-14B-Q4_K_M m-4B-Q8_0", "", "several GGUF models: .* TAG of m-14B-Q4_K_M, m-4B-Q4_K_M$"),
        ("m-Q8_0 m-Instruct-Q8_0", "Q8_0", "that match Q8_0: .* TAG of m-Instruct-Q8_0, m-Q8_0$"),
        ("a/m-Q8_0 b/m-Q8_0", "Q8_0", "TAG of a/m-Q8_0.gguf, b/m-Q8_0.gguf$"),
        ("big-m-Q2_K", "m-Q2_K.gguf", "has no GGUF model m-Q2_K.gguf"),
        ("m-Q2_K mmproj-F16", "mmproj-F16.gguf", "has no GGUF model mmproj-F16.gguf"),
        ("m-Q4_K_M", "Q4_K", "has no GGUF model Q4_K: .* TAG of Q4_K_M$"),
        ("m-00001-of-00002", "", "lacks m-00002-of-00002.gguf"),
    ],
)
def test_other_tags_are_refused_with_the_candidates(files: str, tag: str, message: str) -> None:
    with pytest.raises(CheckpointError, match=message):
        choose_gguf("a/b", [f"{name}.gguf" for name in files.split()], tag)


def test_an_encoder_is_chosen_by_name_and_then_by_format() -> None:
    formats = ["mmproj-Q8_0.gguf", "mmproj-F32.gguf", "mmproj-model-f16.gguf"]
    assert choose_mmproj("m-Q4_0.gguf", ["m-UD-Q2_K_XL.gguf"], formats) == "mmproj-model-f16.gguf"
    assert choose_mmproj("org_m-3-Q4_0.gguf", ["n.gguf"], ["mmproj-m-3.gguf", "mmproj-n.gguf"]) == "mmproj-m-3.gguf"
    assert choose_mmproj("m.gguf", [], ["mmproj-n.gguf"], published=True) == "mmproj-n.gguf"
    with pytest.raises(AmbiguousModelError):
        choose_mmproj("Qwen3.5-9B-Q4_0.gguf", [], ["mmproj-Qwen3-9B-F16.gguf"])


def test_an_index_is_ignored_only_if_none_of_its_shards_exists() -> None:
    two, three = ([f"model-{at + 1:05}-of-{count:05}.safetensors" for at in range(count)] for count in (2, 3))
    assert choose_safetensors("d", two, three) == choose_safetensors("d", two, ()) == two
    assert choose_safetensors("d", two + three, three) == three
    with pytest.raises(CheckpointError, match="lacks model-00002-of-00003"):
        choose_safetensors("d", two + three[:1], three)
    with pytest.raises(AmbiguousModelError, match=f"{two[0]}, {three[0]}"):
        choose_safetensors("d", two + three, ())
