import pytest


@pytest.fixture(autouse=True)
def no_hub(monkeypatch):
    """Installed models name a repository, which a joining node would look up on the real hub."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
