"""Puts models into a store like Ollama's."""

import json
from hashlib import sha256
from pathlib import Path

from tests.model.gguf.gguf_rewriting import read_gguf, rewrite_gguf

GGUF = Path(__file__).parents[2] / "model/gguf_fixtures/llama-Q8_0.gguf"


def weights_without_template(directory):
    metadata, tensors = read_gguf(GGUF)
    metadata.pop("tokenizer.chat_template", None)
    return rewrite_gguf(directory / "a.gguf", metadata, tensors).read_bytes()


def add_to_ollama(root, name, **contents):
    """Store a model whose layers have these contents."""
    layers = []
    (root / "blobs").mkdir(parents=True, exist_ok=True)
    for kind, content in contents.items():
        digest = sha256(content).hexdigest()
        (root / "blobs" / f"sha256-{digest}").write_bytes(content)
        layers.append({"mediaType": f"application/vnd.ollama.image.{kind}", "digest": f"sha256:{digest}"})
    manifest = root / "manifests/registry.ollama.ai/library" / name / "latest"
    manifest.parent.mkdir(parents=True, exist_ok=True)
    manifest.write_text(json.dumps({"layers": layers}))
