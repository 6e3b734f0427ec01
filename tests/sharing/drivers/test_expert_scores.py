"""The file of a GPU's expert scores."""

import os

import numpy as np
import pytest
import trio
from trio.testing import MockClock, wait_all_threads_completed

from meshmoe.sharing.drivers.expert_scores import ExpertScoresFile

SCORES = np.arange(12.0).reshape(3, 4) / 16


class PlayedBackend:
    def __init__(self, shape=SCORES.shape):
        self.expert_scores = None if shape is None else np.zeros(shape)

    def restore_expert_scores(self, scores):
        self.expert_scores = scores


def run_node(state_dir, *scores, digest="model", shape=SCORES.shape, while_running=lambda: None):
    """Start a node, give it each of the scores for ten minutes and the last for a moment. Returns its first scores."""
    backend = PlayedBackend(shape)
    file = ExpertScoresFile(backend, state_dir, digest)

    async def main():
        await file.restore()
        first = backend.expert_scores
        async with trio.open_nursery() as nursery:
            nursery.start_soon(file.run)
            for at, one in enumerate(scores):
                backend.expert_scores = one
                await trio.sleep(1 if at == len(scores) - 1 else 600)
            await wait_all_threads_completed()
            while_running()
            nursery.cancel_scope.cancel()
        return first

    return trio.run(main, clock=MockClock(autojump_threshold=0))


def stored_file(state_dir):
    (path,) = state_dir.glob("*/*")
    return path


def test_a_restart_begins_with_the_scores_at_shutdown(tmp_path):
    assert not run_node(tmp_path, 2 * SCORES, SCORES).any()
    assert np.array_equal(run_node(tmp_path), SCORES)


def test_a_running_node_saves_now_and_then(tmp_path):
    seen = []
    run_node(tmp_path, SCORES, SCORES, while_running=lambda: seen.extend(tmp_path.glob("*/model*")))
    assert seen


def test_each_model_has_its_own_scores_and_the_oldest_are_deleted(tmp_path):
    for number in range(10):
        run_node(tmp_path, SCORES + number, digest=str(number))
        os.utime(next(tmp_path.glob(f"*/{number}")), (number, number))
    assert sorted(path.name for path in tmp_path.glob("*/*")) == list("23456789")
    assert np.array_equal(run_node(tmp_path, digest="5"), SCORES + 5)


@pytest.mark.parametrize("later", [None, np.zeros(SCORES.shape)], ids=["the only GPU fails", "one of two fails"])
def test_a_failed_gpu_does_not_erase_the_scores(tmp_path, later):
    run_node(tmp_path, SCORES)
    run_node(tmp_path, later)
    assert np.array_equal(run_node(tmp_path), SCORES)


def test_a_node_without_a_gpu_stores_nothing(tmp_path):
    assert run_node(tmp_path, None, None, shape=None) is None
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "damage", [lambda _: b"", lambda data: data[:-5], lambda data: data[:30] + bytes([data[30] ^ 1]) + data[31:]]
)
def test_a_damaged_file_is_ignored_and_replaced(tmp_path, damage):
    run_node(tmp_path, SCORES)
    path = stored_file(tmp_path)
    path.write_bytes(damage(path.read_bytes()))
    assert not run_node(tmp_path, 2 * SCORES).any()
    assert np.array_equal(run_node(tmp_path), 2 * SCORES)


@pytest.mark.parametrize("shape", [(4, 3), (3, 5)])
def test_scores_of_another_shape_are_ignored(tmp_path, shape):
    run_node(tmp_path, SCORES)
    assert np.array_equal(run_node(tmp_path, shape=shape), np.zeros(shape))


def test_scores_that_are_not_numbers_are_ignored(tmp_path):
    run_node(tmp_path, np.where(SCORES > 0.5, np.nan, SCORES))
    assert not run_node(tmp_path).any()


def test_a_state_directory_that_cannot_be_written_stops_nothing(tmp_path):
    (tmp_path / "state").write_text("a file")
    run_node(tmp_path / "state", SCORES, 2 * SCORES)
    assert not run_node(tmp_path / "state").any()
