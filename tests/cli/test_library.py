"""Models from Ollama's registry and from LM Studio, and the rule that a name means one model."""

import json
import shutil

import httpx2
import pytest
from huggingface_hub.errors import RepositoryNotFoundError
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.chat.formats.modelfile import modelfile_in, sampling_of, stops_of
from meshmoe.cli.options import MODEL, MODEL_OR_NAME
from meshmoe.core.errors import RequestError
from meshmoe.library.finding import removable
from meshmoe.library.matching import Copy, loosest_for_command, resolve
from meshmoe.library.places import keep_as_revision, place_for
from meshmoe.library.recommended import RECOMMENDED, full_name
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.names import parse_hub_name
from meshmoe.model.tokenizer import load_tokenizer
from meshmoe.node.local.catalog import Catalog
from meshmoe.node.local.download import pullable_name
from meshmoe.state.paths import data_dir
from tests.library.hub.registry_support import LLAMA, TEMPLATE, open_registry

OTHER_WEIGHTS = LLAMA[:-40] + bytes(40)


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    for variable in ("HOME", "XDG_STATE_HOME", "XDG_CACHE_HOME"):
        monkeypatch.setenv(variable, str(tmp_path / variable))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    monkeypatch.setattr("meshmoe.library.hub.client.PAUSE_S", 0.001)
    return tmp_path / "HOME"


@pytest.fixture
def registry(monkeypatch):
    with open_registry() as made:
        monkeypatch.setenv("MESHMOE_OLLAMA_REGISTRY", made.url)
        yield made


def weights_of(name):
    return Checkpoint.open(MODEL.convert(name, None, None)).files.paths[0].read_bytes()


def listed(invoke):
    return {line.split()[0]: line for line in invoke("list").stdout.splitlines()[1:]}


def test_each_tag_is_its_own_model_under_the_name_that_was_pulled(registry, invoke, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hf_secret")
    registry.publish("gemma4:e2b", model=OTHER_WEIGHTS)
    registry.publish("gemma4", model=LLAMA, license=b"terms")
    assert invoke("pull", "gemma4:e2b").exit_code == 0
    assert MODEL_OR_NAME.convert("gemma4", None, None) == "ollama.com/gemma4"
    assert invoke("rm", "gemma4").exit_code != 0
    assert invoke("pull", "Gemma4:latest").exit_code == 0
    assert listed(invoke).keys() == {"gemma4:e2b", "gemma4:latest", "edge-12m"}
    assert weights_of("gemma4") == weights_of("https://ollama.com/library/gemma4") == LLAMA
    assert MODEL_OR_NAME.convert("gemma4:26b", None, None) == full_name("gemma4:26b")
    assert invoke("rm", "gemma4:latest").exit_code == 0
    assert weights_of("gemma4:e2b") == OTHER_WEIGHTS
    assert not list((data_dir() / "models").glob("gemma4"))
    assert not registry.keys


def test_a_users_model_has_the_registrys_host_in_its_name(registry, invoke):
    registry.publish("ann/tiny:1b", model=LLAMA)
    assert invoke("pull", "ollama.com/ann/tiny:1b").exit_code == 0
    assert weights_of("ollama.com/ann/tiny:1b") == LLAMA
    assert "ollama.com/ann/tiny:1b" in listed(invoke)


@pytest.mark.slow
def test_the_modelfile_is_part_of_the_model_and_an_update_of_it_fetches_no_weights(registry, invoke, tmp_path):
    def opened():
        return Checkpoint.open(MODEL.convert("tiny", None, None), cache_dir=tmp_path)

    parameters = json.dumps({"temperature": 0.25, "stop": ["Q:"]}).encode()
    registry.publish("tiny", model=LLAMA, template=TEMPLATE, system=b"Be brief.", params=parameters)
    assert invoke("pull", "tiny").exit_code == 0
    digest = opened().manifest().model_digest
    tokenizer = load_tokenizer(opened().directory)
    chat = [{"role": "user", "content": "Why?"}]
    assert tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True).endswith("Q: Why? A: ")
    modelfile = modelfile_in(tokenizer)
    assert (modelfile.system, sampling_of(modelfile)) == ("Be brief.", {"temperature": 0.25})
    assert stops_of(modelfile, tokenizer) == ("Q:",)

    registry.publish("tiny", model=LLAMA, template=TEMPLATE)
    registry.ranges.clear()
    assert invoke("pull", "tiny").exit_code == 0
    assert not registry.ranges
    assert modelfile_in(load_tokenizer(opened().directory)).system == ""
    assert opened().manifest().model_digest != digest


def test_lists_say_which_revision_is_which(registry, invoke):
    old = registry.publish("tiny", model=LLAMA)[:12]
    invoke("pull", "tiny")
    directory = place_for("ollama.com/tiny")
    keep_as_revision("ollama.com/tiny", directory)  # as an update does if a mesh depends on the files
    new = registry.publish("tiny", model=OTHER_WEIGHTS)[:12]
    assert invoke("pull", "ollama.com/tiny", "--to", f"{directory}+2").exit_code == 0
    rows = listed(invoke)
    assert rows[f"tiny@{old}"].endswith(f"earlier revision {old}")
    assert rows["tiny:latest"].endswith(f"latest revision {new}")
    assert (weights_of(f"tiny@{old}"), weights_of("tiny:latest")) == (LLAMA, OTHER_WEIGHTS)
    models = json.loads(invoke("list", "--json").stdout)
    assert {model["revision"] for model in models} - {""} == {f"earlier revision {old}", f"latest revision {new}"}


@pytest.mark.parametrize(
    ("layers", "words"),
    [
        (None, "has no model 'tiny'"),
        ({}, "runs in Ollama's cloud"),
        ({"tensor": b"x"}, "MLX"),
        ({"model": LLAMA, "adapter": b"x"}, "needs an adapter"),
        (b"<html>Log in to the Wi-Fi</html>", "no valid manifest"),
        (b'{"layers": [{"mediaType": "a.model", "digest": "sha256:../../x", "size": 1}]}', "no valid manifest"),
    ],
    ids=["unknown", "cloud", "mlx", "adapter", "portal", "path"],
)
def test_what_cannot_be_served_is_refused_from_its_manifest(registry, invoke, layers, words):
    if isinstance(layers, dict):
        registry.publish("tiny", **layers)
    elif layers is not None:
        registry.manifests["/v2/library/tiny/manifests/latest"] = layers
    result = invoke("pull", "tiny")
    assert (result.exit_code, registry.ranges) == (3, [])
    assert words in result.stderr
    assert not list((data_dir() / "models").iterdir())


def test_an_unsupported_model_is_refused_from_its_header(registry, invoke, monkeypatch):
    monkeypatch.setattr("meshmoe.library.hub.remote.HEAD_BYTES", len(LLAMA))
    registry.publish("tiny", model=LLAMA.replace(b"llama", b"mamba") + bytes(1 << 20))
    result = invoke("pull", "tiny")
    assert result.exit_code == 3
    assert "mamba" in result.stderr
    assert max(last for _, last in registry.ranges) < len(LLAMA)


def test_a_full_disk_is_reported_before_the_download(registry, invoke, monkeypatch):
    monkeypatch.setattr("meshmoe.library.hub.download.free_disk_space", lambda *_: 1000)
    registry.publish("tiny", model=LLAMA)
    assert "free some space" in invoke("pull", "tiny").stderr
    assert not registry.ranges


@pytest.mark.parametrize("name", ["evil.example/a/b", "http://127.0.0.1/a/b", "../x", "-h", "a b", "x.gguf"])
def test_the_api_pulls_from_no_other_host(registry, name):
    assert pullable_name(name) is None


def test_lm_studios_downloads_are_listed_and_served_but_never_deleted(home, tmp_path, invoke):
    folder = tmp_path / "big drive/Org/Tiny-GGUF"
    folder.mkdir(parents=True)
    for file in ("Tiny-Q8_0.gguf", "mmproj-Tiny-F16.gguf", "Tiny-Q4_0.gguf.part", "Tiny-F16-00001-of-00002.gguf"):
        (folder / file).write_bytes(LLAMA)
    (home / ".lmstudio").mkdir(parents=True)
    (home / ".lmstudio/settings.json").write_text(json.dumps({"downloadsFolder": str(folder.parents[1])}), "utf-8-sig")
    shutil.copytree(folder, home / ".lmstudio/models/Org/Other")
    rows = listed(invoke)
    assert rows.keys() == {"Org/Tiny-GGUF:Q8_0", "Org/Other:Q8_0", "edge-12m"}
    assert rows["Org/Other:Q8_0"].endswith("LM Studio's download")
    assert MODEL_OR_NAME.convert("org/tiny-gguf:q8_0", None, None) == folder / "Tiny-Q8_0.gguf"
    assert Catalog(None, lm_studio_dirs=[folder.parents[1]]).scan().keys() == {"Org/Tiny-GGUF:Q8_0"}
    assert "belongs to LM Studio" in invoke("rm", "Org/Tiny-GGUF:Q8_0").stderr


NEIGHBORS = [
    *(model.hub_name for model in RECOMMENDED),
    *(f"{model.hub_name.partition(':')[0]}:{tag}" for model in RECOMMENDED for tag in ("Q2_K", "BF16")),
    *(f"ollama.com/{model.name}" for model in RECOMMENDED),
]


@settings(max_examples=100)
@given(st.sampled_from([model.name for model in RECOMMENDED]), st.sets(st.sampled_from(NEIGHBORS), max_size=25))
@example("qwen3.8:27b", {"unsloth/Qwen3.8-27B-GGUF:Q8_0"})
@example("qwen3.5:4b", {"unsloth/Qwen3.5-4B-GGUF:Q2_K"})
def test_a_recommended_name_means_one_model_whatever_else_is_downloaded(name, downloaded):
    expected = full_name(name) if full_name(name) in downloaded else None
    copies = [Copy("fetched", str(one), hub_name=one) for one in map(parse_hub_name, sorted(downloaded))]
    for found in (resolve(name, copies, loosest_for_command(name)), resolve(name, copies)):
        assert (found and found.name) == expected
    if expected is None:
        with pytest.raises(RequestError, match="no model named"):
            removable(name, None, copies)
    else:
        assert [copy.name for copy in removable(name, None, copies)] == [expected]


def test_a_users_model_without_the_host_is_not_taken_from_the_registry_but_explained(registry, invoke, monkeypatch):
    def refuse(*_arguments, **_options):
        raise RepositoryNotFoundError("missing", response=httpx2.Response(404, request=httpx2.Request("GET", "/")))

    monkeypatch.setattr("huggingface_hub.HfApi.model_info", refuse)
    registry.publish("ann/tiny:1b", model=LLAMA)
    assert "put ollama.com/ before its name" in invoke("pull", "ann/tiny:1b").stderr
    assert not registry.ranges
