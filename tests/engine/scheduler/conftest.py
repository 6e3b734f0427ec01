import pytest

from tests.engine.scheduler.virtual_mesh import mesh_runner


@pytest.fixture
def on_a_mesh(monkeypatch):
    return mesh_runner(monkeypatch)
