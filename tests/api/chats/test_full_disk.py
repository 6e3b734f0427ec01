"""On a real disk that is full, changes are refused whole, and revoking and deleting work."""

import errno
import os
import shutil
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest
import trio

from meshmoe.api.chats.database import UnavailableError
from meshmoe.api.chats.store import ChatStore
from meshmoe.core import durable
from meshmoe.core.errors import CapacityError
from meshmoe.state.security import Security, api_keys_of
from meshmoe.state.stored_file import StoredFile
from tests.api.chats.support import delete, files_with, put, texts_of
from tests.lab.mock_clock import mock_clock_test


def fill(disk):
    with suppress(OSError), (disk / "filler").open("ab", buffering=0) as file:
        while file.write(bytes(4096)):
            pass
    assert not shutil.disk_usage(disk).free


def on_a_full_disk(disk):
    security = Security("desk", disk)
    security.begin().keys.create("anna", "desk", 1, is_admin=False)
    security.write()
    store = ChatStore(disk)
    put(store, "long", *["confidential " * 100] * 1000)
    put(store, "large", "confidential " * 250_000)
    put(store, "kept", "mine")
    store.database.close()
    fill(disk)
    with closing(store.database):
        assert texts_of(store, "kept") == ["mine"]
        fill(disk)
        security.member_list.keys.revoke("anna")
        security.file.save_now()
        assert api_keys_of(disk)[0].is_revoked
        fill(disk)
        with pytest.raises(UnavailableError, match="delete some chats"):
            put(store, "new", "x" * 100_000)
        for chat_id in ("large", "long"):
            fill(disk)
            delete(store, chat_id)
        assert not files_with(disk, b"confidential")
        put(store, "new", "x" * 100_000)
        assert (store.counts, texts_of(store, "kept")) == ({"owner": 2}, ["mine"])
    assert (disk / durable.RESERVE_FILE).stat().st_size == durable.RESERVE_BYTES


@pytest.mark.slow
def test_revoking_and_deleting_work_on_a_full_disk_even_after_a_restart(tmp_path):
    if not shutil.which("unshare") or subprocess.run(["unshare", "-rm", "true"], check=False).returncode:
        pytest.skip("no mount namespaces here")
    program = f"import sys; from {__name__} import *; on_a_full_disk(Path(sys.argv[1]))"
    script = 'mount -t tmpfs -o size=20m,mode=700 tmpfs "$2" && exec "$0" -c "$1" "$2"'
    command = ["unshare", "-rm", "sh", "-c", script, sys.executable, program, tmp_path]
    subprocess.run(command, cwd=Path(__file__).parents[3], check=True)


@mock_clock_test
async def test_a_change_that_is_in_effect_is_reported_and_retried_until_it_is_stored(tmp_path, monkeypatch):
    async def run_at_once(function):  # The clock would jump while a thread writes.
        function()

    def refuse(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(trio.to_thread, "run_sync", run_at_once)
    file = StoredFile(tmp_path / "keys", lambda: b"revoked")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(file.run)
        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", refuse)
            with pytest.raises(CapacityError, match="in effect, and the node keeps trying"):
                await file.save()
            await trio.sleep(5)
            assert not (tmp_path / "keys").exists()
        await trio.sleep(5)
        assert (tmp_path / "keys").read_bytes() == b"revoked"
        nursery.cancel_scope.cancel()
