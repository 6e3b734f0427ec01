"""What a node saves of prompts expires, and goes with its model."""

import os

import pytest

from meshmoe.state.paths import IMAGE_FILES, KV_FILES
from meshmoe.state.saved_prompts import KEPT_S, expire_prompts, forget_prompts


@pytest.fixture
def saved(tmp_path):
    """The files of the models "aa" and "bb", and of an earlier release."""
    files = {}
    for digest, folder in (("aa", "1" * 24), ("bb", "2" * 24), ("", "3" * 24)):
        image = f"{digest}-0f.rows" if digest else "0f.rows"
        files[digest] = [tmp_path / KV_FILES / folder / "0f.3.block", tmp_path / IMAGE_FILES / image]
        labels = [tmp_path / KV_FILES / f"{folder}.{digest}"] if digest else []
        for file in files[digest] + labels:
            file.parent.mkdir(parents=True, exist_ok=True)
            file.touch()
    return files


def left(saved):
    return {digest: [file.exists() for file in files] for digest, files in saved.items()}


def test_a_model_takes_its_files_and_those_of_unknown_models_along(tmp_path, saved):
    forget_prompts(tmp_path, "aa")
    assert left(saved) == {"aa": [False, False], "bb": [True, True], "": [False, False]}


def test_files_expire_after_their_last_use_even_if_the_clock_was_wrong(tmp_path, saved):
    now_s = 10 * KEPT_S
    for digest, used_s in (("aa", now_s - KEPT_S + 60), ("bb", now_s - KEPT_S - 60), ("", 2 * now_s)):
        for file in saved[digest]:
            os.utime(file, (used_s, used_s))
    expire_prompts(tmp_path, now_s)
    assert left(saved) == {"aa": [True, True], "bb": [False, False], "": [False, False]}
