import pytest

from meshmoe.engine.scheduler.kv_transfers import KvTransfers
from tests.sharing.remote.kv.support import long_model


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """A tiny model prefills faster than anything copies, and a loaded machine must not end a transfer."""
    monkeypatch.setattr(KvTransfers, "token_s", 1.0)
    monkeypatch.setattr("meshmoe.sharing.remote.kv.pull.GRACE_S_MIN", 60.0)
    monkeypatch.setattr("meshmoe.sharing.remote.kv.pull.GRACE_S_MAX", 60.0)
    monkeypatch.setattr("meshmoe.sharing.remote.kv.pull.DECODE_SHARE", 0.5)
    monkeypatch.setattr("meshmoe.sharing.remote.kv.link.STALL_S", 60.0)
    monkeypatch.setattr("meshmoe.sharing.remote.kv.source.STALL_S", 60.0)
    monkeypatch.setattr("meshmoe.sharing.remote.kv.exchange.STANDBY_RETRY_S", 0.3)


@pytest.fixture(autouse=True)
def any_free_disk_space_is_enough(monkeypatch):
    monkeypatch.setattr("meshmoe.engine.kvcache.disk._FREE_PART_MIN", 1 << 60)


@pytest.fixture(scope="session")
def model(tmp_path_factory):
    return long_model("qwen3_moe", tmp_path_factory.mktemp("kv") / "model")
