"""The choices that are made from a listing of the models on a machine."""

from pathlib import Path

import pytest

from meshmoe.core.errors import RequestError
from meshmoe.library.finding import Flags, choose_model, paths_of, removable
from meshmoe.library.history import KnownModel, ModelHistory
from meshmoe.library.matching import Copy, loosest_for_command, resolve
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.model.files.names import HubName, parse_hub_name

DIGEST = "ab" * 20
COMMIT = "cd" * 20


def known(path: str) -> KnownModel:
    return KnownModel(ModelRef(DIGEST, "m", "org/m", 1, None, 1, 1, 1, 1), str(Path(path)))


def download(name: str, path: str, **fields) -> Copy:
    origin = HubName(name.partition(":")[0], "", COMMIT)
    fields |= {"hub_name": parse_hub_name(name), "origin": origin, "digests": frozenset({DIGEST})}
    return Copy("fetched", name, Path(path), Path(path), **fields)


def find(text: str, copies: list[Copy]) -> Copy | None:
    return resolve(text, copies, loosest_for_command(text))


def test_a_model_flag_with_the_old_path_finds_the_moved_download() -> None:
    flags = Flags("/old/m", Path("/old/m"), is_on_disk=False)
    history = ModelHistory(models=(known("/old/m"),))
    assert choose_model(flags, history, [download("org/m", "/big/m")]).model == str(Path("/big/m"))
    assert choose_model(flags, history, []).model == "/old/m"


@pytest.mark.parametrize(("text", "name"), [("llama3.2:1b", "llama3.2:1b"), ("llama3.2", "llama3.2:latest")])
def test_ollamas_model_is_found_by_its_name_beside_similar_downloads(text: str, name: str) -> None:
    ollamas = Copy("ollama", name, Path("/blobs/sha256-01"), Path("/blobs"))
    similar = [download("stranger/Llama3.2-1B-GGUF", "/a"), download("stranger/llama3.2", "/b", aliases=("llama3.2",))]
    assert find(text, [*similar, ollamas]) == ollamas
    pulled = download(f"ollama.com/{text}", "/c")
    assert find(text, [*similar, pulled, ollamas]) == pulled
    with pytest.raises(RequestError, match="no model named"):
        removable(text, None, [*similar, ollamas])


@pytest.mark.parametrize("place", ["served", "peers", "former"])
def test_the_name_of_a_downloads_directory_means_its_update(place) -> None:
    earlier = Copy(place, "m", Path("/m"), digests=frozenset({DIGEST}))
    update = download("org/m", "/m+2", aliases=("m+2", "m"))
    assert (find("m", [update, earlier]), find("m", [earlier])) == (update, earlier)


def test_a_directory_that_has_received_another_model_is_not_the_old_one() -> None:
    assert paths_of(known("/to"), [download("org/other", "/to")]) == []


def test_a_moved_cache_and_ollama_store_are_recognized_by_their_digests() -> None:
    snapshot = Path("/new/snapshots") / COMMIT
    blob = Path("/new/blobs/sha256-01")
    copies = [Copy("hub cache", "org/m", snapshot, snapshot, ggufs=("Q8/m.gguf",)), Copy("ollama", "m", blob, blob)]
    assert paths_of(known(f"/old/snapshots/{COMMIT}/Q8/m.gguf"), copies) == [snapshot / "Q8/m.gguf"]
    assert paths_of(known("/old/blobs/sha256-01"), copies) == [blob]


@pytest.mark.parametrize(
    ("text", "is_found"),
    [("org/m:ud-q4_k_m", True), ("org/m:Q4_K_M", False), (f"org/m@{COMMIT[:7]}", True), ("org/m@v2", False)],
)
def test_another_name_finds_a_download_only_if_it_means_the_same_file(text: str, is_found: bool) -> None:
    assert (find(text, [download("org/m", "/m", ggufs=("m-UD-Q4_K_M.gguf",))]) is not None) == is_found
