"""Runs the ``llama-bench`` of llama.cpp or of ik_llama.cpp for ``meshmoe bench llama``, and finds its best setting."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from meshmoe.core.errors import ConfigError
from meshmoe.lab.bench.llama_builds import IK_LLAMA, find_build
from meshmoe.lab.bench.turns import Progress

_LONG_NAMES = {"-ngl": "--n-gpu-layers", "-ub": "--ubatch-size", "-rtr": "--run-time-repack"}

_ONE_VALUE_PER_RUN = frozenset(
    {"-rtr", "--run-time-repack", "-muge", "--merge-up-gate-exps", "-mqkv", "--merge-qkv", "-fmoe", "--fused-moe"}
)
"""Options of ik_llama.cpp that silently ignore all values of a list except the first."""

_SETTING_FIELDS = {"n_ubatch": "-ub", "flash_attn": "-fa", "repack": "-rtr"}
"""The fields of a result that are shown as its setting, and their options."""


class BestSpeed(NamedTuple):
    """The median speed of a program's fastest setting, and that setting as the program reports it."""

    tokens_per_s: float
    setting: str


class LlamaRunner:
    """Runs one ``llama-bench`` on one model.

    Attributes:
        project: llama.cpp or ik_llama.cpp.
    """

    def __init__(self, command: Sequence[str], model: Path, progress: Progress, *, on_gpu: bool) -> None:
        """``command`` is the program with the user's options, which replace the defaults of the same name."""
        self._program, *options = command
        self._progress = progress
        self.project = find_build(Path(self._program), Path(self._program).name).project
        words = ["-m", str(model)]
        for name, value in _defaults(self.project, on_gpu=on_gpu):
            if name not in options and _LONG_NAMES[name] not in options:
                words += [name, value]
        self._runs = _split_lists([*words, *options])

    def prefill(self, tokens: int, threads: Sequence[int], turns: int) -> dict[int, BestSpeed]:
        """Measure the prefill of a prompt, by thread count. Raises `ConfigError` if no setting works."""
        return self._best(["-p", str(tokens), "-n", "0"], threads, turns)

    def decode(self, context: int, tokens: int, threads: Sequence[int], turns: int) -> dict[int, BestSpeed]:
        """Like `prefill`, for the decoding of ``tokens`` tokens after a prompt of ``context`` tokens.

        llama.cpp prefills that prompt once, with the first thread count. ik_llama.cpp does so in every turn.
        """
        if self.project == IK_LLAMA:
            return self._best(["-p", "0", "-n", "0", "-gp", f"{context},{tokens}"], threads, turns)
        return self._best(["-p", "0", "-n", str(tokens), "-d", str(context)], threads, turns)

    def _best(self, case: Sequence[str], threads: Sequence[int], turns: int) -> dict[int, BestSpeed]:
        asked = ["-t", ",".join(map(str, threads)), "-r", str(turns), "-o", "json", *case]
        found = []
        failures = []
        for words in self._runs:
            try:
                found.append(self._run([*words, *asked], threads))
            except ConfigError as error:
                failures.append((words, error))
        if not found:
            raise failures[0][1]
        for words, failure in failures:
            self._progress(f"{self.project} with {' '.join(words[2:])} is left out: {failure}")
        return {count: max(speeds[count] for speeds in found) for count in threads}

    def _run(self, words: Sequence[str], threads: Sequence[int]) -> dict[int, BestSpeed]:
        try:
            done = subprocess.run([self._program, *words], capture_output=True, text=True, errors="replace", check=True)
        except (OSError, subprocess.CalledProcessError) as error:
            lines = (getattr(error, "stderr", None) or "").strip().splitlines() or str(error).splitlines()
            raise ConfigError(f"{self._program} does not work as llama-bench: {lines[-1]}") from None
        rows = list(_objects(done.stdout))
        try:
            return {count: max(_speed(row) for row in rows if row.get("n_threads") == count) for count in threads}
        except (ValueError, TypeError, LookupError):
            raise ConfigError(f"{self._program} does not work as llama-bench: it printed no results") from None


def _defaults(project: str, *, on_gpu: bool) -> list[tuple[str, str]]:
    if on_gpu:  # ik_llama.cpp's authors advise against repacking here, because the GPU cannot compute the result.
        return [("-ngl", "99")]
    defaults = [("-ngl", "0"), ("-ub", "1024")]
    if project == IK_LLAMA:  # Repacking speeds up some formats and batch sizes, and slows down others.
        defaults.append(("-rtr", "0,1"))
    return defaults


def _split_lists(words: Sequence[str]) -> list[tuple[str, ...]]:
    """Return the arguments of one run for each combination of the values of `_ONE_VALUE_PER_RUN`."""
    pairs = zip(["", *words], words, strict=False)
    choices = [word.split(",") if before in _ONE_VALUE_PER_RUN else [word] for before, word in pairs]
    return list(product(*choices))


def _objects(output: str) -> Iterator[dict[str, Any]]:
    """Yield the JSON objects in a text. ik_llama.cpp prints messages between them, so the whole is not JSON."""
    for start in re.finditer(r'\{\s*"', output):
        with suppress(ValueError):
            yield json.JSONDecoder().raw_decode(output, start.start())[0]


def _speed(row: dict[str, Any]) -> BestSpeed:
    values = {option: row[field] for field, option in _SETTING_FIELDS.items() if field in row}
    setting = [f"{option} {int(value) if isinstance(value, bool) else value}" for option, value in values.items()]
    return BestSpeed(float(median(row["samples_ts"])), " ".join(setting))
