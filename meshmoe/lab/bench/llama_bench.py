"""Runs the benchmark programs of llama.cpp or of ik_llama.cpp for ``meshmoe bench kernels``.

Each run loads the model, so one run covers many cases. Where a program has several settings, its best one counts.
"""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from meshmoe.core.errors import ConfigError
from meshmoe.lab.bench.llama_builds import IK_LLAMA, LLAMA, LlamaBuild
from meshmoe.lab.bench.output import Progress

type RowName = tuple[str, int, int]
"""A case's kind, such as ``read`` (prefill) or ``write`` (decode), its concurrent requests, and their length."""

_GPU_RUN_S_MAX = 600.0
"""A run on a GPU that takes longer has hung. One on a CPU may take hours."""

_LONG_NAMES = {"-ngl": "--n-gpu-layers", "-ub": "--ubatch-size", "-fa": "--flash-attn", "-rtr": "--run-time-repack"}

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
    """Runs one build on one model. A run that fails is reported, and its cases are left out of the results."""

    def __init__(
        self,
        build: LlamaBuild,
        model: Path,
        threads: int,
        turns: int,
        tell: Progress,
        *,
        on_gpu: bool,
        offloaded: int = 0,
    ) -> None:
        """The build's options replace the defaults of the same name.

        ``on_gpu`` puts all layers there, except for the experts of the first ``offloaded`` ones.
        """
        self._build = build
        self._tell = tell
        self._on_gpu = on_gpu
        self._warm_ups = int(on_gpu)  # the first pass of a new size includes a GPU's one-time setup
        self._repeats = turns + self._warm_ups
        self._common = ["-m", str(model), "-t", str(threads), *(["-ncmoe", str(offloaded)] if offloaded else [])]

    def speeds(self, rows: Sequence[RowName], written: int) -> dict[RowName, BestSpeed]:
        """Measure the rows of prefill and of greedy decode. Each request of the latter generates ``written`` tokens."""
        found: list[tuple[RowName, BestSpeed]] = []
        if depths := [tokens for what, texts, tokens in rows if (what, texts) == ("write", 1)]:
            found += self._decode(depths, written)
        if prompts := [tokens for what, _, tokens in rows if what == "read"]:
            # This is a separate run, or each prompt would be prefilled at every depth.
            found += self._single("read", "n_prompt", "-p", _listed(prompts), "-n", "0")
        if several := [(texts, tokens) for what, texts, tokens in rows if what == "write" and texts > 1]:
            found += self._batched(several, written)
        return dict(sorted(found, key=lambda pair: pair[1]))  # the fastest of a row is its last

    def _decode(self, depths: Sequence[int], written: int) -> Iterator[tuple[RowName, BestSpeed]]:
        if self._build.project == IK_LLAMA:
            cases = [word for depth in depths for word in ("-gp", f"{depth},{written}")]
            return self._single("write", "n_prompt", "-p", "0", "-n", "0", *cases)
        return self._single("write", "n_depth", "-p", "0", "-n", str(written), "-d", _listed(depths))

    def _single(self, what: str, length_field: str, *case: str) -> Iterator[tuple[RowName, BestSpeed]]:
        options = self._build.options
        defaults = _defaults(self._build.project, on_gpu=self._on_gpu)
        kept = [word for pair in defaults if not {pair[0], _LONG_NAMES[pair[0]]} & set(options) for word in pair]
        for words in _split_lists([*kept, *options]):
            results = self._run("llama-bench", [*words, "-r", str(self._repeats), "-o", "json", *case], "samples_ts")
            for result in results:
                speed = BestSpeed(self._median(result["samples_ts"]), _setting(result))
                yield (what, 1, result.get(length_field, 0)), speed

    def _batched(self, cases: Sequence[tuple[int, int]], written: int) -> Iterator[tuple[RowName, BestSpeed]]:
        if self._build.project != LLAMA:
            self._tell(f"{self._build.project} is left out of the rows with several requests")
            return
        counts, lengths = (sorted(set(column)) for column in zip(*cases, strict=True))
        words = ["-ngl", "99", "-fa", "1"] if self._on_gpu else ["-ngl", "0"]
        words += ["-c", str(max(2048, 2 * counts[-1] * (lengths[-1] + written))), "-npp", _listed(lengths)]
        words += ["-ntg", str(written), "-npl", _listed(sorted(counts * self._repeats)), "--output-format", "jsonl"]
        rates: dict[RowName, list[float]] = {}
        for result in self._run("llama-batched-bench", words, "speed_tg"):
            rates.setdefault(("write", result["pl"], result["pp"]), []).append(result["speed_tg"])
        yield from ((row, BestSpeed(self._median(samples), "")) for row, samples in rates.items())

    def _median(self, samples: Sequence[float]) -> float:
        return float(median(samples[self._warm_ups :] or samples))

    def _run(self, program: str, words: Sequence[str], speed_field: str) -> list[dict[str, Any]]:
        """Return those results of a run that have a speed."""
        shown = f"{self._build.project}'s {program} {' '.join(words)}"
        self._tell(shown)
        limit_s = _GPU_RUN_S_MAX if self._on_gpu else None
        try:
            command = [str(self._build.program(program)), *self._common, *words]
            done = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=limit_s)
        except (OSError, subprocess.TimeoutExpired, ConfigError) as error:
            self._tell(f"{shown} has FAILED: {error}")
            return []
        results = [result for result in _objects(done.stdout) if result.get(speed_field)]
        if done.returncode or not results:
            said = " ".join(done.stderr.strip().splitlines()[-3:]) or "it printed no results"
            self._tell(f"{shown} has FAILED with exit code {done.returncode}: {said}")
        if self._on_gpu and any(result.get("gpu_info") == "" for result in results):
            self._tell(f"{program} found NO GPU: its results are from the CPU")
        return results


def _defaults(project: str, *, on_gpu: bool) -> list[tuple[str, str]]:
    if on_gpu:  # ik_llama.cpp's authors advise against repacking here, because the GPU cannot compute the result.
        return [("-ngl", "99"), ("-fa", "1")]
    defaults = [("-ngl", "0"), ("-ub", "1024")]  # Both prefill an MoE model faster than with 512 tokens.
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


def _setting(result: dict[str, Any]) -> str:
    values = {option: result[field] for field, option in _SETTING_FIELDS.items() if field in result}
    return " ".join(f"{option} {int(value) if isinstance(value, bool) else value}" for option, value in values.items())


def _listed(numbers: Iterable[int]) -> str:
    return ",".join(map(str, numbers))
