import pytest


@pytest.fixture(autouse=True)
def _no_running_node(tmp_path, monkeypatch):
    """``meshmoe plan`` must not find a node that the developer is running."""
    monkeypatch.setenv("MESHMOE_SOCKET", str(tmp_path / "m.sock"))
