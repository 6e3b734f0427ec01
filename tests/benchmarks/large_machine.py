"""Test and measure all that needs 16 cores or an NVIDIA GPU: ``python -m tests.benchmarks.large_machine DIR``.

The most important steps come first, and each line goes to ``DIR/report.txt`` at once. After an interruption, the same
command continues with the steps that have not passed. ``DIR`` needs 70 GB for models and packed copies. The replicas
need the vocabularies that ``.ci/replica-tools`` downloads, and nothing else uses the network. Each part writes the
models that it needs. The part ``files`` writes them all, and may run in a second process beside the part ``tests``.

    tests, racecheck   the GPU tests, alone and under NVIDIA's race detector
    encoders           a screenshot and two embedding models on the GPU
    cores              four nodes of four cores against one, as a pipeline and with default flags
    shared-gpu         two nodes on one GPU against one
    small-gpus         Gemma 4 on one GPU with 12 GB of VRAM, and on two with gigabit Ethernet between them
    starts             Gemma 4's time until the first token
"""

import argparse
import re
import sys
from dataclasses import dataclass
from pathlib import Path

import trio

from meshmoe.lab.bench.gpu.report_steps import MESHMOE, Report, Step

PARTS = ("tests", "encoders", "racecheck", "cores", "shared-gpu", "small-gpus", "starts", "files")
_LARGE_ONLY = ("tests", "racecheck", "small-gpus", "files")

STEP_S_MAX = 480.0

GPU_TESTS = (
    *(sys.executable, "-m", "pytest", "-m", "gpu", "tests/engine/backends/gpu/test_real_gpu.py"),
    *("-v", "--tb=short", "-rf"),
)
RACECHECK = ("compute-sanitizer", "--error-exitcode", "1", "--tool", "racecheck")

RATIOS = (
    ("four nodes", "one node"),
    ("four nodes in a pipeline", "one node"),
    ("two GPU nodes", "one GPU node"),
    ("two small GPUs", "one small GPU"),
)
"""The steps whose speeds the summary divides by those of another."""


@dataclass(frozen=True)
class Plan:
    """The steps of a run. With ``is_small``, they take small models, short requests, one core per node and no GPU."""

    directory: Path
    is_small: bool

    def tests(self):
        yield Step("GPU tests", [*GPU_TESTS, "-n", "auto", "-k", "bits or draft or window"])
        yield Step("GPU failures", [*GPU_TESTS, "-k", "not (bits or draft or window)"])  # These need an idle GPU.

    def encoders(self):
        minilm, nomic, vision = yield from self._encoders()
        if not self.is_small:
            yield self._http("screenshot", vision, self._device, "--row", "image")
            yield self._http("Nomic", nomic, self._device, "--row", "embed")
        yield self._http("MiniLM", minilm, self._device, "--row", "embed")

    def racecheck(self):
        yield Step("racecheck", [*RACECHECK, *GPU_TESTS, "-n", "auto", "-k", "bits and not published"])

    def cores(self):
        model = yield from self._qwen()
        nodes, cores = ("2", "1") if self.is_small else ("4", "4")
        rows = "--cores", cores, "--row", "prefill", "--row", "decode", "--row", "concurrent"
        rows += () if self.is_small else ("--tokens", "8192", "--streams", "32", "--max-tokens", "64")
        mesh = "--nodes", nodes, "--capacity", "60%" if self.is_small else "30%"
        yield self._http("one node", model, "--device cpu", *rows)
        yield self._http("four nodes in a pipeline", model, "--device cpu --groups off", *rows, *mesh)
        yield self._http("four nodes", model, "--device cpu", *rows, *mesh)

    def shared_gpu(self):
        model = yield from self._qwen()
        rows = "--cores", "1" if self.is_small else "4", "--row", "prefill", "--row", "decode", "--row", "burst"
        yield self._http("one GPU node", model, self._device, *rows)
        # Only the first node has the file, or the second would load all experts into its GPU and compute alone.
        rows += "--nodes", "2", "--files", "1", "--ask", "2"
        yield self._http("two GPU nodes", model, f"{self._device} --capacity 55%", *rows)

    def small_gpus(self):
        model = yield from self._gemma()
        rows = "--vram", "11.5GiB", "--row", "prefill", "--row", "decode", "--row", "burst"
        yield self._http("one small GPU", model, self._device, *rows, "--cores", "8")
        yield self._http("two small GPUs", model, self._device, *rows, "--cores", "4", "--nodes", "2", "--link", "gbe")

    def starts(self):
        model = yield from self._qwen() if self.is_small else self._gemma()
        options = "--join", self._device, "--turns", "1", "--seconds", "0" if self.is_small else "2"
        yield Step("starts", [*MESHMOE, "bench", "start", model, *options])

    def files(self):
        yield from self._encoders()
        yield from self._qwen()
        yield from self._gemma()

    @property
    def _device(self):
        return "--device cpu" if self.is_small else "--device cuda"

    def _qwen(self):
        path = str(self.directory / "qwen3-30b.gguf")
        experts = "8" if self.is_small else "128"
        writer = sys.executable, "-m", "tests.benchmarks.chain_model"
        yield Step("Qwen3-30B's file", [*writer, path, experts, "--type", "Q4_K_M", "--even"])
        return path

    def _gemma(self):
        folder = self.directory / "gemma"
        yield Step("Gemma's files", [sys.executable, "-m", "tests.replicas.models", "gemma-4", str(folder)])
        return str(folder / "gemma-4-26B-A4B-it-UD-Q4_K_M.gguf")

    def _encoders(self):
        folder = self.directory / "encoders"
        yield Step("embedding models' files", [sys.executable, "-m", "tests.replicas.encoders", str(folder)])
        if not self.is_small:
            yield Step("Qwen3.5's files", [sys.executable, "-m", "tests.replicas.models", "qwen3.5-4b", str(folder)])
        return [str(folder / f"{name}.gguf") for name in ("minilm", "nomic", "Qwen3.5-4B-Q4_K_M")]

    def _http(self, name, model, join, *options):
        sizes = ["--tokens", "16", "--max-tokens", "2", "--streams", "2", "--turns", "1", "--seconds", "0"]
        if not self.is_small:
            sizes = ["--turns", "3", "--seconds", "4"]
        logs = self.directory / name.replace(" ", "-")
        return Step(
            name, [*MESHMOE, "bench", "http", model, "--join", join, *options, *sizes, "--directory", str(logs)]
        )


def remaining(plan, parts, report):
    """Yield each step that has not passed by the time of its turn, as a stage of its own."""
    for part in parts:
        for step in getattr(plan, part.replace("-", "_"))():
            if f"] {step.name}: passed\n" not in report.read_text(encoding="utf-8"):
                yield [step]


def ratios(text):
    """Yield a line for each speed that a report has for both steps of a pair. A step's last run counts."""
    found = re.findall(r"\] ([^:]+): \| (?:\d+ )?(prefill|decode|burst|responses)[^|]*\|[^|]*\| ([\d,.]+) \|", text)
    speeds = {(step, row): float(figure.replace(",", "")) for step, row, figure in found}
    for step, baseline in RATIOS:
        for row in ("prefill", "decode", "burst", "responses"):
            if speeds.get((step, row)) and speeds.get((baseline, row)):
                yield f"{step} against {baseline}, {row}: {speeds[step, row] / speeds[baseline, row]:.2f}×"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--part", action="append", choices=PARTS, help="run only this part; can be repeated")
    parser.add_argument("--minutes", type=float, default=25, help="stop after this long")
    parser.add_argument("--small", action="store_true", help="try the steps that two cores without a GPU can run")
    options = parser.parse_args()
    parts = options.part or [part for part in PARTS if not options.small or part not in _LARGE_ONLY]
    directory = options.directory.absolute()
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / "report.txt"
    with path.open("a", encoding="utf-8") as file:
        report = Report(file, print, 1, 60 * options.minutes, program=(), step_s_max=STEP_S_MAX)
        try:
            trio.run(report.run, remaining(Plan(directory, options.small), parts, path))
        except* KeyboardInterrupt:
            report.outcomes["the rest"] = "not run"
        for line in ratios(path.read_text(encoding="utf-8")):
            print(line, file=file)
            print(line)
    sys.exit(bool(set(report.outcomes.values()) - {"passed"}))


if __name__ == "__main__":
    main()
