"""A model that is downloaded in parts, by byte ranges, is the one that a whole download gives."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
import torch
import trio
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from meshmoe.core.checksums import is_intact
from meshmoe.core.errors import CheckpointError
from meshmoe.core.ids import ExpertId
from meshmoe.encoders.vision.mmproj import encoder_directory, find_mmproj, mmproj_digest
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.library.hub import client as client_module
from meshmoe.library.hub import verifying
from meshmoe.library.hub.assembling import assemble_store
from meshmoe.library.hub.client import RangeReader
from meshmoe.library.hub.download import fetch
from meshmoe.library.hub.lookup import look_up
from meshmoe.library.hub.parts import open_parts
from meshmoe.library.hub.resuming import DamagedFileError
from meshmoe.library.hub.staging import Staging, create_staging, download_digest, staging_store
from meshmoe.library.places import list_copies
from meshmoe.library.removal import remove_model
from meshmoe.mesh.switching.records import FileDigests, ModelRef
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.mtp_files import find_mtp
from meshmoe.model.store.encoder_unit import expected_digest
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import UnitName, digest_of
from meshmoe.network.transfers.hub_units import HubUnits
from meshmoe.state.paths import store_for
from tests.encoders.vision.mmproj_support import MMPROJ, SMOLVLM
from tests.library.hub.hub_in_process import in_this_process
from tests.library.hub.hub_support import COMMIT, REPO, Hub, open_hub
from tests.library.hub.registry_support import LLAMA, TEMPLATE, open_registry
from tests.model.gguf.gguf_support import plain_tensors, write_gguf
from tests.model.mtp_layers import split_off_mtp
from tests.variants import slow_except
from tests.vision_models import seeing

FIXTURES = Path(__file__).parents[2] / "model" / "gguf_fixtures"
ORIGIN = f"{REPO}@{COMMIT}"
LAYOUT = bytes(20)
REF = ModelRef("0" * 40, REPO, REPO, 0, None, 1, 1, 1, 1, revision=COMMIT, files=FileDigests(b"weights"))


@pytest.fixture(scope="module")
def repository(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("hub")
    make_tiny_checkpoint("qwen3_moe", directory, max_shard_bytes=200_000, dtype=torch.bfloat16)
    (directory / "README.md").write_text("words")
    return directory


@pytest.fixture
def hub(repository: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    with open_hub(repository) as made:
        in_this_process(made, monkeypatch)
        monkeypatch.setattr(client_module, "PAUSE_S", 0.001)
        monkeypatch.setattr(verifying, "WINDOW_BYTES", 50_000)
        yield made


def verify(parts, heads: Checkpoint, staging: Staging) -> None:
    def read(expert: ExpertId, number: int) -> memoryview:
        piece = heads.layers[expert.layer].pieces[number]
        return staging.read_expert(expert, piece.offset_bytes, piece.spec.size_bytes)

    checks = verifying.file_checks(parts.listed, heads)
    assert len(checks) == len(parts.listed.weight_files)
    for check in checks:
        for window in check.windows():
            check.add(window, {piece: read(*piece) for piece in window.pieces}, staging)


def in_parts(state: Path, origin: str = ORIGIN) -> PartialStore:
    """Do what a mesh does, with ranges that end within tensors and with experts that are not neighbors."""
    place = staging_store(state, REF)
    with closing(open_parts(origin, place)) as parts:
        staging = Staging(place, parts.layout_digest)
        while staging.trunk_bytes < parts.weights.trunk_bytes:
            staging.append_to_trunk(parts.read_trunk(staging.trunk_bytes, parts.weights.trunk_bytes // 3 + 1))
        for layer in parts.weights.layers:
            for indices in filter(None, (range(0, layer.n_experts, 2), range(1, layer.n_experts, 2))):
                units = parts.read_experts(layer.ordinal, indices)
                staging.put_experts(layer.ordinal, dict(zip(indices, units, strict=True)))
        with closing(parts.fetch_other_weights(staging.directory)) as heads:
            verify(parts, heads, staging)
            manifest, encoder_digest = assemble_store(heads, staging, staging.digests, state, "name")
    (state / "encoder digest").write_text(encoder_digest)
    store = PartialStore.open(store_for(state, manifest.model_digest))
    while staging.move_batch(store):
        pass
    assert not place.exists()
    assert not store.missing()
    assert store.stored_experts() == set(store.experts())
    return store


def publish(hub: Hub, directory: Path, *files: Path) -> None:
    hub.directory = directory
    directory.mkdir()
    for file in files:
        shutil.copy(file, directory)


def test_safetensors_in_shards(hub: Hub, tmp_path: Path) -> None:
    assert in_parts(tmp_path).manifest == Checkpoint.open(hub.directory).manifest()
    assert hub.sent_bytes < 1.1 * sum(path.stat().st_size for path in hub.directory.iterdir())


@pytest.mark.parametrize("family", slow_except(["moe", "dense", "gguf"], "moe"))
@settings(max_examples=5, derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.floats(0, 1), st.floats(0, 1))
def test_any_wrong_byte_is_found_before_there_is_a_store(hub, tmp_path_factory, tiny, family, which, where) -> None:
    state = tmp_path_factory.mktemp("state")
    if family == "dense":
        hub.directory = tiny("llama")
    elif family == "gguf":
        publish(hub, state / "hub", FIXTURES / "gpt-oss-MXFP4.gguf")
    files = sorted(path for path in hub.directory.iterdir() if path.suffix in (".safetensors", ".gguf"))
    file = files[round(which * (len(files) - 1))]
    hub.spoiled = file.name, round(where * (file.stat().st_size - 1))
    with pytest.raises(DamagedFileError if where > 0.1 else CheckpointError):
        in_parts(state)
    assert not list(state.rglob("manifest.msgpack"))


@pytest.mark.parametrize("change", ["another preset", "other weights", "deleted"])
def test_lost_experts_return_after_ollamas_tag_has_moved_on(tmp_path, monkeypatch, change) -> None:
    with open_registry() as registry:
        monkeypatch.setenv("MESHMOE_OLLAMA_REGISTRY", registry.url)
        registry.publish("tiny:1b", model=LLAMA, template=TEMPLATE)
        listed = look_up("ollama.com/tiny:1b", None, tmp_path)
        store = in_parts(tmp_path, listed.origin)
        registry.publish("tiny:1b", model=LLAMA + bytes(32 * (change == "other weights")), template=TEMPLATE + b"!")
        if change == "deleted":
            registry.manifests.clear()
        with closing(HubUnits(listed.origin, store, "ollama.com/tiny:1b", listed.digests.weights)) as units:
            assert trio.run(units.read_experts, 0, [0]) == [store.read_expert_unit(ExpertId(0, 0))]


def test_lost_experts_return_after_their_commit_has_been_squashed(hub: Hub, tmp_path: Path) -> None:
    whole = Checkpoint.open(hub.directory)
    store = PartialStore(tmp_path / "store", whole.manifest())
    weights_digest = look_up(REPO, None, tmp_path).digests.weights
    with closing(HubUnits(f"{REPO}@{'f' * 40}", store, REPO, weights_digest)) as units:
        assert trio.run(units.read_experts, 1, [0]) == [whole.read_expert_unit(ExpertId(1, 0))]
    with pytest.raises(CheckpointError, match="no longer has the weights"):
        HubUnits(f"{REPO}@{'f' * 40}", store, REPO, b"others")


@pytest.mark.slow
def test_the_slices_of_a_dense_model_share_one_download_of_a_matrix(hub: Hub, tmp_path: Path, tiny) -> None:
    hub.directory = tiny("llama")
    assert in_parts(tmp_path).manifest == Checkpoint.open(hub.directory).manifest()
    assert hub.sent_bytes < 1.1 * sum(path.stat().st_size for path in hub.directory.iterdir())


@pytest.mark.parametrize(
    "name",
    slow_except(
        ["gemma4-26b-Q8_0", "qwen3.5-Q8_0", "qwen3.6-moe-Q8_0", "gpt-oss-MXFP4", "minimax-m2-Q8_0"], "gemma4-26b-Q8_0"
    ),
)
def test_the_families_of_the_recommended_models(hub: Hub, tmp_path: Path, name: str) -> None:
    publish(hub, tmp_path / "hub", FIXTURES / f"{name}.gguf")
    assert in_parts(tmp_path).manifest == Checkpoint.open(hub.directory).manifest()


@pytest.mark.slow
def test_gguf_in_shards_takes_one_request_for_each_matrix_of_a_layer(hub: Hub, tmp_path: Path, tiny) -> None:
    publish(hub, tmp_path / "hub")
    write_gguf(hub.directory / "Tiny-Q8_0.gguf", plain_tensors(tiny()), split_max_tensors=20)
    assert in_parts(tmp_path).manifest == Checkpoint.open(hub.directory).manifest()
    with closing(open_parts(ORIGIN, tmp_path)) as parts:
        hub.asked.clear()
        assert len(parts.read_experts(1, range(2, 7))) == 5
    assert len(hub.asked) == 3


def test_a_model_from_ollamas_registry_has_its_modelfile(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with open_registry() as registry:
        monkeypatch.setenv("MESHMOE_OLLAMA_REGISTRY", registry.url)
        registry.publish("tiny:1b", model=LLAMA, template=TEMPLATE, params=b'{"temperature": 0.3}')
        (tmp_path / "whole").mkdir()
        listed = look_up("ollama.com/tiny:1b", None, tmp_path / "whole")
        whole = fetch(listed, tmp_path / "whole", lambda *_: None)
        store = in_parts(tmp_path, listed.origin)
    assert store.manifest == whole.manifest()
    assert any(b" Q: " in path.read_bytes() for path in store.directory.glob("*.j*"))


@pytest.mark.slow
@pytest.mark.parametrize("is_apart", [False, True])
def test_the_mtp_layer_comes_along(hub: Hub, tmp_path: Path, is_apart: bool) -> None:
    file = FIXTURES / "qwen35moe-Q4_0.gguf"
    if is_apart:
        file, _ = split_off_mtp(file, tmp_path / "hub", Checkpoint.open(file).config.num_hidden_layers)
        hub.directory = file.parent
    else:
        publish(hub, tmp_path / "hub", file)
    assert find_mtp(in_parts(tmp_path)).unit().digest == find_mtp(Checkpoint.open(file)).unit().digest


@pytest.mark.slow
def test_the_vision_encoder_comes_along(hub: Hub, tmp_path: Path) -> None:
    hub.directory = tmp_path / "safetensors"
    seeing(hub.directory, "qwen3_vl_moe")
    store = in_parts(tmp_path)
    unit = UnitName("tower")
    for_peers = store.read_verified(unit, 0, store.unit_bytes(unit))
    assert for_peers == Checkpoint.open(hub.directory).read_unit(unit, 0, 1 << 30)
    publish(hub, tmp_path / "gguf", SMOLVLM, MMPROJ)
    whole = Checkpoint.open(hub.directory)
    converted = encoder_directory(find_mmproj(whole), whole) / "model.safetensors"
    tower = in_parts(tmp_path).directory / "tower"
    assert (tower / "model.safetensors").read_bytes() == converted.read_bytes()
    assert (tmp_path / "encoder digest").read_text() == mmproj_digest(whole, tmp_path).hex() != ""
    assert (expected_digest(tower), is_intact(tower)) == (mmproj_digest(whole, tmp_path).hex(), True)


def test_broken_answers_and_expired_addresses_are_retried_without_the_key(
    hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_secret")
    hub.breaks = 3
    hub.elsewhere = True
    hub.stale_after = 12
    assert in_parts(tmp_path).manifest == Checkpoint.open(hub.directory).manifest()
    assert hub.breaks == 0
    assert {host.split(":")[0] for host, _ in hub.keys} == {"127.0.0.1"}


def test_lost_experts_are_accepted_only_with_the_meshs_digests(hub: Hub, tmp_path: Path) -> None:
    whole = Checkpoint.open(hub.directory)
    with closing(HubUnits(ORIGIN, PartialStore(tmp_path, whole.manifest()))) as units:
        assert trio.run(units.read_experts, 1, [0, 5]) == [whole.read_expert_unit(ExpertId(1, at)) for at in (0, 5)]
        place = whole.files.places[whole.layers[1].pieces[0].key_of(5)]
        hub.spoiled = (place.path.name, place.begin)
        assert trio.run(units.read_experts, 1, [0, 5]) is None
        assert units.failure == f"the hub has other weights than the mesh for {ORIGIN}"
    assert not list(tmp_path.glob(".hub*"))


def test_a_hub_without_ranges_is_refused(hub: Hub, tmp_path: Path) -> None:
    hub.knows_ranges = False
    with pytest.raises(CheckpointError, match=r"sends whole files only, no parts: .* `meshmoe pull NAME`"):
        open_parts(ORIGIN, tmp_path)
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_damaged_headers_are_refused(hub: Hub, tmp_path: Path) -> None:
    publish(hub, tmp_path / "hub", *hub.directory.iterdir())
    shard = min(hub.directory.glob("*.safetensors"))
    data = shard.read_bytes()
    for spoiled, words in (
        ((1 << 60).to_bytes(8, "little") + data[8:], "is not a safetensors file"),
        (data[:8] + b"[" + data[9:], "is not a safetensors file"),
        (data[:-1], "truncated"),
    ):
        shard.write_bytes(spoiled)
        with pytest.raises(CheckpointError, match=words):
            open_parts(ORIGIN, tmp_path)


def test_only_durable_and_intact_downloads_of_the_same_layout_are_resumed(tmp_path: Path) -> None:
    staging = Staging(tmp_path, LAYOUT)
    staging.append_to_trunk(memoryview(b"trunk"))
    staging.put_experts(0, {1: memoryview(b"one"), 5: memoryview(b"two")})
    staging.put_experts(1, {0: memoryview(b"six")})
    (directory,) = tmp_path.iterdir()
    with (directory / "trunk").open("ab") as trunk:
        trunk.write(bytes(9))  # as after a power cut
    damaged = directory / "experts-1-0-1"
    damaged.write_bytes(b"\1" + damaged.read_bytes()[1:])
    staging.put_experts(2, {0: memoryview(b"ten")})
    rotten = directory / "experts-2-0-1"
    rotten.write_bytes(rotten.read_bytes()[:-1] + b"?")
    resumed = Staging(tmp_path, LAYOUT)
    assert list(resumed.resume()) == [6]
    assert resumed.digests == {expert: staging.digests[expert] for expert in (ExpertId(0, 1), ExpertId(0, 5))}
    resumed.append_to_trunk(memoryview(b" ends"))
    assert (directory / "trunk").read_bytes() == b"trunk ends"
    other = Staging(tmp_path, b"\1" * 20)
    assert (list(other.resume()), other.trunk_bytes) == ([], 0)


def test_a_part_that_an_earlier_release_has_filed_under_its_commit_is_resumed(tmp_path: Path) -> None:
    earlier = store_for(tmp_path, digest_of(ORIGIN.encode()).hex())
    Staging(earlier, LAYOUT).put_experts(0, {0: memoryview(b"one")})
    (earlier / "name").write_text("tiny-moe")
    (earlier / ".origin").write_text(ORIGIN)
    place = create_staging(tmp_path, REF)
    assert list(Staging(place, LAYOUT).resume()) == [3]
    assert list(place.parent.iterdir()) == [place]


def test_parts_belong_to_weights_and_not_to_a_commit(tmp_path: Path) -> None:
    place = create_staging(tmp_path, REF)
    assert create_staging(tmp_path, msgspec.structs.replace(REF, revision="f" * 40)) == place
    retrained = msgspec.structs.replace(REF, files=FileDigests(b"others"))
    create_staging(tmp_path, retrained)
    assert [store.name for store in place.parent.iterdir()] == [download_digest(retrained)]


def test_an_unfinished_part_is_listed_and_can_be_deleted(tmp_path: Path) -> None:
    place = create_staging(tmp_path, REF)
    Staging(place, LAYOUT).put_experts(0, {0: memoryview(bytes(5000))})
    (copy,) = [copy for copy in list_copies(tmp_path) if copy.state == tmp_path]
    assert (copy.name, copy.is_complete) == (REPO, False)
    (removed,) = remove_model(REPO, tmp_path)
    assert removed.size_bytes > 5000
    assert not place.exists()


def test_a_server_that_sends_other_bytes_than_asked_for_is_refused(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    """The size that the hub told at first is part of what is compared."""
    reader = RangeReader(REPO, COMMIT)
    name = sorted(hub.directory.glob("*.safetensors"))[0].name
    url = f"{hub.url}/{REPO}/resolve/{COMMIT}/{name}"
    monkeypatch.setattr(reader, "_source", lambda _: client_module._Source(url, url, 7))
    with pytest.raises(CheckpointError, match="the server sent"):
        reader.read_into(name, 0, memoryview(bytearray(4)))
