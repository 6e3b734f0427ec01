"""Lets commands in the test's own process use a local hub."""

from __future__ import annotations

import pytest

from meshmoe.library.hub.client import use_patient_client
from tests.library.hub.hub_support import Hub


def in_this_process(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", hub.url)
    template = hub.url + "/{repo_id}/resolve/{revision}/{filename}"
    monkeypatch.setattr("huggingface_hub.constants.HUGGINGFACE_CO_URL_TEMPLATE", template)
    # As the commands do. With telemetry on, the library makes a request to the real hub.
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY", True)
    use_patient_client()
