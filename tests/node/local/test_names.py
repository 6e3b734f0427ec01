"""Which model a name selects, which names can be pulled, and how ``keep_alive`` is read."""

import math
from itertools import permutations

import pytest

from meshmoe.core.errors import ConfigError, RequestError
from meshmoe.core.units import parse_keep_alive_s
from meshmoe.library.matching import Copy, Names, resolve
from meshmoe.library.recommended import full_name
from meshmoe.mesh.gossip.values import LocalModelInfo, LocalModels, pack, unpack
from meshmoe.node.local.download import pullable_name

MESH = ["Big", "gpt-4", "Org/Big"]
OWN = ["Org/Chat-GGUF:Q4_K_M", "Org/Chat-GGUF:Q8_0", "Org/Small", "Other/Big", "A/Twin", "B/Twin", "Org/One:F16"]
THEIRS = ["Far/Small", "Far/Away", "Org/One"]
PLACES = ("mesh", "fetched", "member")


def best_match(asked, groups, *, is_exact=False):
    """Return the index of the group that has the model, and its name. The first group has the names of one model."""
    copies = [
        Copy(place, name, is_exact=is_exact, digest="1" if place == "mesh" else "")
        for place, names in zip(PLACES, groups, strict=False)
        for name in names
    ]
    found = resolve(asked, copies)
    return found and (PLACES.index(found.place), found.name)


@pytest.mark.parametrize(
    ("asked", "expected"),
    [
        ("big", (0, "Big")),
        ("ORG/BIG:latest", (0, "Org/Big")),
        ("other/big", (1, "Other/Big")),
        ("hf.co/org/chat-gguf:q8_0", (1, "Org/Chat-GGUF:Q8_0")),
        ("https://huggingface.co/Org/Small", (1, "Org/Small")),
        ("chat-gguf:Q4_K_M", (1, "Org/Chat-GGUF:Q4_K_M")),
        ("small", (1, "Org/Small")),
        ("far/small", (2, "Far/Small")),
        ("away:latest", (2, "Far/Away")),
        ("Org/One", (2, "Org/One")),
        ("Wrong/Small", None),
        ("Org/Small:Q4_0", None),
        ("Org/Chat-GGUF:Q4", None),
        ("Org/Small@v2", None),
        ("example.com/Org/Small", None),
        ("Smal", None),
        ("https://huggingface.co/datasets/Org/Small", None),
        ("Org", None),
    ],
)
def test_a_name_selects_the_closest_model_and_never_one_of_another_owner_or_tag(asked, expected):
    assert best_match(asked, [MESH, OWN, THEIRS]) == expected


@pytest.mark.parametrize(
    ("asked", "name", "fits"),
    [
        ("nomic-embed-text:latest", "nomic-ai/nomic-embed-text-v1.5-GGUF:Q8_0", True),
        ("nomic-embed-text:v1.5", "nomic-embed-text-v1.5.f16", True),
        ("all-minilm", "sentence-transformers/all-MiniLM-L6-v2", True),
        ("qwen3:4b", "unsloth/Qwen3-4B-GGUF:Q4_K_M", True),
        ("nomic-embed-text", "nomic-ai/nomic-embed-text-v2-moe", False),
        ("all-minilm", "sentence-transformers/all-MiniLM-L12-v2", False),
        ("qwen3:4b", "Qwen/Qwen3-Embedding-4B", False),
        ("qwen3:4b", "Qwen/Qwen3-4B-Base", False),
    ],
)
def test_a_name_from_ollamas_library_selects_only_that_model(asked, name, fits):
    assert best_match(asked, [MESH, [name]]) == ((1, name) if fits else None)


SIMILAR = [
    "llama3.2",
    "llama3.2:latest",
    "llama3.2:1b",
    "llama3.2-1b",
    "stranger/Llama3.2",
    "stranger/Llama3.2:1b",
    "stranger/Llama3.2-1B-GGUF",
    "stranger/Llama3.2-1B-GGUF:Q8_0",
    "qwen3.5:4b",
    "unsloth/Qwen3.5-4B-GGUF:Q4_K_M",
]


def test_an_exact_name_selects_its_model_wherever_similar_ones_are():
    for name, other in permutations(SIMILAR, 2):
        assert Names([Copy("fetched", other)]).owner(name) is None
        assert best_match(name, [[other], [name]]) == (1, name)
        assert best_match(name.upper(), [[], [other, name]]) == (1, name)


@pytest.mark.parametrize(
    ("asked", "pulled", "strangers"),
    [
        ("llama3.2:1b", "ollama.com/llama3.2:1b", "stranger/llama3.2:1b"),
        ("llama3.2", "ollama.com/llama3.2", "stranger/llama3.2"),
        ("minimax-m2.5", full_name("minimax-m2.5"), "stranger/MiniMax-M2.5"),
    ],
)
def test_the_name_by_which_a_model_was_pulled_is_exact_too(asked, pulled, strangers):
    assert best_match(asked, [[strangers], [pulled]]) == (1, pulled)


@pytest.mark.parametrize(
    ("asked", "listed"), [("twin", "A/Twin, B/Twin"), ("Org/Chat-GGUF", "Q4_K_M, Org/Chat-GGUF:Q8")]
)
def test_a_name_that_fits_several_models_is_refused_with_them(asked, listed):
    with pytest.raises(RequestError, match=listed):
        best_match(asked, [MESH, OWN, THEIRS])


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("hf.co/Org/Name:Q4_K_M", "Org/Name:Q4_K_M"),
        ("HF.CO/Org/Name:latest", "Org/Name"),
        ("Org/Name@v1.0", "Org/Name@v1.0"),
        ("https://huggingface.co/Org/Name/tree/main", "Org/Name"),
        ("hf.co/Org/Name/tree/v2/", "Org/Name@v2"),
        *((text, "None") for text in ("llama3.2", "llama3.2:1b", "", "Org/..", "../Name", "/etc/passwd", "-x/y")),
        *((text, "None") for text in ("https://example.com/Org/Name", "example.com/library/llama3", "a/b c")),
        ("registry.ollama.ai/library/llama3", "ollama.com/llama3"),
    ],
)
def test_only_names_on_the_hub_and_in_ollamas_registry_can_be_pulled(text, expected):
    assert str(pullable_name(text)) == expected


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("0", 0), ("0s", 0), ("-0.0", 0), ("90", 90), ("1.5m", 90), ("1h30m", 5400), ("500ms", 0.5), ("1e-05", 1e-5)]
    + [(text, math.inf) for text in ("-1", "-1m", "1e300", "2562047h47m16.854775807s")],
)
def test_keep_alive_is_seconds_or_a_duration(text, seconds):
    assert parse_keep_alive_s(text) == seconds


@pytest.mark.parametrize("text", ["soon", "5 minutes", "nan", "inf", "1d", "m", "-", "True", "1" * 200 + "x"])
def test_other_keep_alive_values_are_refused(text):
    with pytest.raises(ConfigError, match="is not a duration"):
        parse_keep_alive_s(text)


def test_an_announcement_keeps_the_loaded_models_when_not_all_fit():
    models = [
        LocalModelInfo(f"owner/{'x' * 50}{n}", "generate", 1 << 32, 1 << 31, "0" * 16, n // 299) for n in range(300)
    ]
    announced = unpack("models", pack(LocalModels.of(models)))
    assert announced.models[0] == models[-1]
    assert 60 < len(announced.models) < 300


def test_a_name_of_ollamas_kind_selects_no_other_model():
    names = ["helper:latest", "helper:draft", "helper-draft:latest", "me/helper:latest", "me/helper:draft"]
    for name, other in permutations(names, 2):
        for asked in {name, name.removesuffix(":latest")}:
            assert best_match(asked, [[other]], is_exact=True) is None
            assert best_match(asked, [[], [other, name]], is_exact=True) == (1, name)
