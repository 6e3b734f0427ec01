"""The real Ollama pulls from the stand-in registry of our tests, and gets the files that meshmoe gets."""

import pytest
from click.testing import CliRunner

from meshmoe.cli.main import cli
from meshmoe.library.places import find_model
from meshmoe.model.files.ollama import modelfile_beside, ollama_models, read_modelfile
from tests.library.hub.registry_support import LLAMA, TEMPLATE, open_registry
from tests.model.ollama.server import open_ollama
from tests.replicas.tools import TOOLS

pytestmark = pytest.mark.slow


def test_ollama_and_meshmoe_pull_the_same_model(tmp_path, monkeypatch):
    program = TOOLS / "ollama/bin/ollama"
    if not program.exists():
        pytest.skip("needs Ollama, which .ci/replica-tools downloads")
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    with open_registry() as registry, open_ollama(program, tmp_path) as ollama:
        registry.publish("tiny:1b", model=LLAMA, template=TEMPLATE, system=b"Be brief.", params=b'{"top_k":3}')
        name = f"{registry.url.removeprefix('http://')}/library/tiny:1b"
        assert ollama.post("/api/pull", model=name, insecure=True) == {"status": "success"}
        theirs = ollama_models([ollama.directory])[name]
        monkeypatch.setenv("MESHMOE_OLLAMA_REGISTRY", registry.url)
        assert CliRunner().invoke(cli, ["pull", "tiny:1b"]).exit_code == 0
    ours = find_model("tiny:1b") / "tiny-1b.gguf"
    assert ours.read_bytes() == theirs.read_bytes()
    assert modelfile_beside(ours) == read_modelfile(name, theirs)._replace(name="tiny:1b")
