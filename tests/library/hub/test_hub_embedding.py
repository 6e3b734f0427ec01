"""Embedding and reranking models are fetched with the files that say how to pool their output."""

import json
import re
import shutil

import gguf
import pytest
import torch
from click.testing import CliRunner

from meshmoe.cli.manage.show import show
from meshmoe.core.errors import CheckpointError
from meshmoe.library.places import find_model, needs_download
from meshmoe.node.local.catalog import Catalog
from tests.encoders.embedding_files.embedding_models import (
    TEXTS,
    as_pickle,
    make_language_reranker,
    make_model,
    write_gguf,
    write_json,
)
from tests.encoders.embedding_support import embed, rerank
from tests.library.hub.hub_commands import hub as hub
from tests.library.hub.hub_commands import run
from tests.library.hub.hub_support import REPO

VECTORS = [0.016608, 0.052779, 0.000613, -0.022076, 0.003739, 0.027484]
SCORES = [10.1939, -11.0923]


@pytest.mark.slow
def test_the_steps_after_the_transformer_are_fetched_and_updated(hub, tmp_path):
    for number, options in enumerate(({"dense": True}, {"pooling": "cls"})):
        hub.directory = make_model(tmp_path / str(number), **options)
        run(REPO)
        assert torch.equal(embed(find_model(REPO), TEXTS).vectors, embed(hub.directory, TEXTS).vectors)
    assert not list(find_model(REPO).glob("2_Dense*"))
    assert "an embedding model (bert, cls pooling" in CliRunner().invoke(show, [REPO]).output


def test_pickled_weights_are_fetched_if_there_are_no_others(hub, tmp_path):
    hub.directory = make_model(tmp_path / "source")
    as_pickle(hub.directory)
    run(REPO)
    (entry,) = Catalog(find_model(REPO).parent).scan().values()
    assert torch.equal(embed(entry.path, TEXTS).vectors, embed(hub.directory, TEXTS).vectors)
    assert "an embedding model" in CliRunner().invoke(show, [REPO]).output


@pytest.mark.slow
def test_a_language_model_is_fetched_as_a_reranker(hub, tmp_path):
    hub.directory = make_language_reranker(tmp_path / "source", tied=True)
    run(REPO)
    assert rerank(find_model(REPO), "a", TEXTS) == rerank(hub.directory, "a", TEXTS)


def test_a_gguf_file_is_fetched(hub, tmp_path):
    path = write_gguf(make_model(tmp_path / "source"), tmp_path / "m-F16.gguf", gguf.PoolingType.MEAN)
    shutil.copy(path, hub.directory)
    run(REPO)
    assert torch.equal(embed(find_model(REPO), TEXTS).vectors, embed(path, TEXTS).vectors)


@pytest.mark.parametrize("layout", ["safetensors", "pickle", "gguf"])
def test_a_model_is_shown_before_its_download(hub, tmp_path, layout):
    source = make_model(tmp_path / "source")
    if layout == "gguf":
        write_gguf(source, hub.directory / "m-F16.gguf", gguf.PoolingType.MEAN)
    else:
        hub.directory = source
    if layout == "pickle":
        as_pickle(source)
    shown = CliRunner().invoke(show, [REPO], catch_exceptions=False).output
    assert shown.startswith(f"{REPO} is an embedding model (bert")
    assert needs_download(REPO)
    assert hub.gets("model.safetensors") == hub.gets("pytorch_model.bin") == []


def test_an_unsupported_model_is_refused_before_its_weights(hub, tmp_path):
    hub.directory = make_model(tmp_path / "source")
    steps = json.loads((hub.directory / "modules.json").read_text())
    write_json(hub.directory / "modules.json", [*steps, {"type": "sentence_transformers.models.LSTM"}])
    with pytest.raises(CheckpointError, match="LSTM, which are not supported"):
        run(REPO)
    assert hub.gets("model.safetensors") == []


@pytest.mark.slow
def test_published_models_give_the_results_of_sentence_transformers(tmp_path, monkeypatch):
    """The recorded numbers are from sentence-transformers 6.3."""
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    names = "sentence-transformers/all-MiniLM-L6-v2", "cross-encoder/ms-marco-MiniLM-L6-v2"
    try:
        for name in names:
            run(name)
    except CheckpointError as error:
        if not re.search(
            "cannot be fetched now|the hub, or a proxy, refuses|there is no model|not answered", str(error)
        ):
            raise
        pytest.skip(f"the hub does not serve the model: {error}")
    texts = ["A mesh is a network in which every node relays data.", "Bananas are yellow."]
    assert embed(find_model(names[0]), texts).vectors[:, :3].flatten().tolist() == pytest.approx(VECTORS, abs=1e-5)
    assert rerank(find_model(names[1]), "What is a mesh?", texts) == pytest.approx(SCORES, abs=1e-3)
