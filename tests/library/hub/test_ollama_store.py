"""Ollama's names lead to the file that Ollama itself would run, in the layouts before and since version 0.40."""

import hashlib
import json
from pathlib import Path

import pytest

from meshmoe.core.errors import CheckpointError
from meshmoe.encoders.vision.mmproj import find_mmproj
from meshmoe.library.matching import resolve
from meshmoe.library.places import copies_in
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.ollama import ollama_models, read_modelfile
from tests.encoders.vision.mmproj_support import MMPROJ, SMOLVLM

GPT_OSS = (Path(__file__).parents[2] / "model" / "gguf_fixtures/gpt-oss-MXFP4.gguf").read_bytes()
UNSERVABLE = {"cut off": GPT_OSS[: len(GPT_OSS) // 2], "unknown": GPT_OSS.replace(b"gpt-oss", b"gpt-new")}

ABSENT = {"digest": "sha256:" + "0" * 64, "runner": "mlx"}


class Store:
    def __init__(self, root):
        self.root = root
        (root / "blobs").mkdir()

    def blob(self, content):
        digest = hashlib.sha256(content).hexdigest()
        (self.root / f"blobs/sha256-{digest}").write_bytes(content)
        return f"sha256:{digest}"

    def manifest(self, word):
        """A model whose weights and template are both the word."""
        digest = self.blob(word.encode())
        kinds = ("model", "template")
        return {"layers": [{"mediaType": f"application/vnd.ollama.image.{kind}", "digest": digest} for kind in kinds]}

    def variant(self, word, runner):
        return {"digest": self.blob(json.dumps(self.manifest(word)).encode()), "runner": runner}

    def name(self, path, content):
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text(json.dumps(content))

    def pull(self, name, **contents):
        """Add a model with these layers, and return its GGUF file."""
        layers = [
            {"mediaType": f"application/vnd.ollama.image.{kind}", "digest": self.blob(content)}
            for kind, content in contents.items()
        ]
        self.name(f"manifests/registry.ollama.ai/library/{name.replace(':', '/')}", {"layers": layers})
        return ollama_models([self.root])[name]

    def models(self):
        found = ollama_models([self.root])
        for name, blob in found.items():
            assert read_modelfile(name, blob).template == blob.read_text()
        return {name: blob.read_text() for name, blob in found.items()}


@pytest.fixture
def store(tmp_path):
    return Store(tmp_path)


def test_a_list_leads_to_the_converted_file_and_its_internal_name_is_hidden(store):
    variants = [ABSENT, store.variant("old", "ggml"), store.variant("converted", "llamacpp")]
    store.name("manifests-v2/ollama.com/library/m/1b", {"manifests": variants, "layers": None})
    store.name("manifests/registry.ollama.ai/library/M/1b", store.manifest("old"))
    store.name(f"manifests/registry.ollama.ai/library/llamacpp/{'a' * 64}", store.manifest("converted"))
    assert store.models() == {"m:1b": "converted"}
    old = store.root / "blobs" / store.blob(b"old").replace(":", "-")
    assert read_modelfile("m:1b", old).template == "old"


def test_a_variant_without_its_weights_is_passed_over(store):
    variants = [store.variant("gone", "llamacpp"), store.variant("old", "ggml")]
    store.name("manifests-v2/host%3A5000/me/m/1b", {"manifests": variants})
    (store.root / "blobs" / store.blob(b"gone").replace(":", "-")).unlink()
    assert store.models() == {"host:5000/me/m:1b": "old"}


@pytest.mark.parametrize("content", [{"manifests": [ABSENT]}, {"manifests": [{"digest": "../x"}]}, [], {}])
def test_a_name_without_a_gguf_file_does_not_fall_back_to_an_earlier_model(store, content):
    store.name("manifests-v2/ollama.com/library/m/1b", content)
    store.name("manifests/registry.ollama.ai/library/m/1b", store.manifest("earlier"))
    store.name("manifests/registry.ollama.ai/library/other/1b", store.manifest("other"))
    assert store.models() == {"other:1b": "other"}


@pytest.mark.parametrize("content", [b"", b"\0\0\0\1Bud1\xff", b'{"x":' + b"[" * 200_000, b'{"layers": 1}'], ids=len)
def test_a_damaged_manifest_is_reported_once_and_hides_no_other_model(store, content, caplog):
    variants = [{"digest": store.blob(content), "runner": "llamacpp"}, store.variant("whole", "ggml")]
    store.name("manifests-v2/ollama.com/library/m/1b", {"manifests": variants})
    (store.root / "manifests-v2/ollama.com/library/m/0b").write_bytes(content)
    (store.root / "manifests-v2/ollama.com/library/m/.DS_Store").write_bytes(content)
    assert store.models() == {"m:1b": "whole"}
    assert store.models() == {"m:1b": "whole"}
    (warning,) = caplog.messages
    assert warning.startswith("Ollama's m:0b is left out, because ")
    assert warning.endswith("run `ollama pull m:0b`")


@pytest.mark.parametrize("problem", UNSERVABLE)
def test_a_file_that_cannot_be_served_names_a_replacement_and_hides_nothing(store, tmp_path, problem):
    def found(name):
        copy = resolve(name, copies_in(None, (), (), [store.root], [tmp_path / "studio"]))
        return copy and copy.place

    for size in ("20b", "120b"):
        blob = store.pull(f"gpt-oss:{size}", model=UNSERVABLE[problem] + size.encode())
        with pytest.raises(CheckpointError, match=f"`meshmoe pull ggml-org/gpt-oss-{size}-GGUF`"):
            Checkpoint.open(blob)
    assert found("gpt-oss:120b") is None, "a recommended name leads to its download"
    assert found("gpt-oss:20b") == "ollama", "the refusal says what to do"
    other = tmp_path / "studio/ggml-org/gpt-oss-20b-GGUF/gpt-oss-20b-MXFP4.gguf"
    other.parent.mkdir(parents=True)
    other.write_bytes(GPT_OSS)
    assert found("gpt-oss:20b") == "lm studio"
    store.pull("gpt-oss:120b", model=GPT_OSS)
    assert found("gpt-oss:120b") == "ollama"


def test_a_projector_layer_is_the_models_vision_encoder(store):
    blob = store.pull("seer:1b", model=SMOLVLM.read_bytes(), projector=MMPROJ.read_bytes())
    assert find_mmproj(Checkpoint.open(blob)).path.read_bytes() == MMPROJ.read_bytes()
    store.pull("seer:1b", model=SMOLVLM.read_bytes(), projector=MMPROJ.read_bytes().replace(b"r_type", b"r_none"))
    with pytest.raises(CheckpointError, match=r"vision encoder is not supported: .* mlp"):
        find_mmproj(Checkpoint.open(blob))
