"""A model has one row, which says where it is and what it is doing."""

import pytest
from msgspec.structs import replace

from meshmoe.library import inventory
from meshmoe.library.inventory import list_models
from meshmoe.library.matching import Copy
from meshmoe.status.schema import LocalModelStatus, SharedModelStatus
from tests.api.scripted import ScriptedService

COPY = LocalModelStatus(name="acme/pumps", node="far", kind="generate", size_bytes=100, modified_s=0, stamp="")
SHARED = SharedModelStatus(
    name="pumps", digest="1", size_bytes=90, is_current=False, is_default=False, aliases=[COPY.name]
)


@pytest.fixture(autouse=True)
def _no_other_folders(monkeypatch):
    """What other tests or the user have left in meshmoe's directories would get rows too."""
    monkeypatch.setattr(inventory, "_folders", list)


def download(directory, *, is_complete=True):
    (directory / "pumps").mkdir()
    (directory / "pumps" / ("pumps.gguf" if is_complete else "pumps.gguf.part")).write_bytes(bytes(150))
    return Copy("fetched", "acme/pumps", directory / "pumps", directory / "pumps", is_complete)


def status_with(*shared, absent=None, **fields):
    status = ScriptedService().status()
    own, other = status.peers
    other = other if absent is None else replace(other, node="attic", state="dead", last_seen_s=1, **absent)
    model = replace(status.model, name="pumps", digest="1") if any(one.is_current for one in shared) else None
    return replace(status, model=model, peers=[own, other], shared_models=list(shared), **fields)


CURRENT = replace(SHARED, is_current=True)
REFUSING = replace(ScriptedService().status().serving, ready=False)


@pytest.mark.parametrize(
    ("status", "state", "needs"),
    [
        (None, "stored", []),
        (status_with(local_models=[COPY]), "stored", []),
        (status_with(local_models=[COPY, replace(COPY, node="b", context_tokens=9)]), "loaded", []),
        (status_with(CURRENT), "loaded", []),
        (status_with(CURRENT, phase="asleep"), "asleep", []),
        (status_with(CURRENT, phase="loading", serving=REFUSING), "loading", []),
        (status_with(CURRENT, absent={"needed_experts": 3}, serving=REFUSING), "unavailable", ["attic"]),
        (status_with(SHARED, local_models=[COPY]), "waiting", []),
        (status_with(SHARED, absent={"turn_needs": {"pumps": "files"}}), "unavailable", ["attic"]),
    ],
)
def test_a_download_has_one_row_in_every_state(status, state, needs, tmp_path):
    (row,) = list_models(status, [download(tmp_path)])
    assert (row.state, row.needs, row.disk_bytes) == (state, needs, 150)


def test_a_model_that_only_an_absent_member_has_names_that_member():
    (row,) = list_models(status_with(absent={"only_models": ["acme/pumps"]}))
    assert (row.state, row.place, row.is_offered) == ("unavailable", "on attic", False)


@pytest.mark.parametrize("is_complete", [None, False, True])
def test_a_download_has_one_row_from_its_start(is_complete, tmp_path):
    stored = [] if is_complete is None else [download(tmp_path, is_complete=is_complete)]
    (row,) = list_models(None, stored, downloading=["acme/pumps"])
    assert row.state == "downloading"
