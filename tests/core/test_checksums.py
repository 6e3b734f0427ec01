"""Damage to stored files is noticed and repaired, although their sizes and times are unchanged."""

from __future__ import annotations

import hashlib
import time
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

from meshmoe.core.checksums import Blake2b, checked, generated_directory, with_checksum


def test_any_changed_byte_is_noticed():
    data = with_checksum(b"content")
    assert checked(data) == b"content"
    for at in range(len(data)):
        assert checked(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]) is None
        assert checked(data[:at]) is None


def generate(directory):
    (directory / "a file").write_text("first")
    (directory / "other").write_text("second")


@pytest.mark.parametrize("name", ["a file", ".checksums"])
def test_only_the_damaged_file_of_a_directory_is_replaced(tmp_path, caplog, name):
    directory = tmp_path / "cache" / "made"
    generated_directory(directory, generate)
    generated_directory(directory, lambda _: pytest.fail("generated again"))
    assert not caplog.text
    other = (directory / "other").stat()
    (directory / name).write_bytes(bytes((directory / name).stat().st_size))
    generated_directory(directory, generate)
    assert (directory / "a file").read_text() == "first"
    assert (directory / "other").stat().st_ino == other.st_ino
    assert f"{directory} is damaged" in caplog.text
    generated_directory(directory, lambda _: pytest.fail("generated again"))
    assert list(directory.parent.iterdir()) == [directory]


@pytest.mark.parametrize("digest_size", [16, 20, 64])
def test_libsodium_gives_the_digests_of_hashlib(digest_size):
    rng = Random(digest_size)
    ours = Blake2b(digest_size)
    theirs = hashlib.blake2b(digest_size=digest_size)
    for size_bytes in (0, 1, 127, 128, 0, 129, 256, 100_001):
        content = rng.choice([bytes, bytearray, memoryview])(rng.randbytes(size_bytes))
        ours.update(content)
        theirs.update(content)
        assert ours.hexdigest() == theirs.hexdigest()


def test_threads_that_need_the_same_directory_generate_it_once(tmp_path):
    calls = []

    def generate(fresh):
        calls.append(fresh)
        time.sleep(0.05)  # lets the others arrive
        (fresh / "file").write_text("content")

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(generated_directory, [tmp_path / "generated"] * 3, [generate] * 3))
    assert len(calls) == 1
