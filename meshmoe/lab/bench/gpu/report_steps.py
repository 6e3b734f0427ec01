"""``meshmoe bench gpu-report``: run all checks and measurements of a GPU unattended, the most important first.

Each step runs in a process of its own, because a driver rejects all calls of a process after one of its kernels has
failed. Output is appended to a file as it arrives, so a crash of the machine loses nothing.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, NamedTuple, TextIO

import psutil
import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.system import system
from meshmoe.lab.bench.output import Progress
from meshmoe.lab.local_mesh import open_local_mesh
from meshmoe.native import cuda
from meshmoe.native.gpu import GpuError
from meshmoe.native.vulkan import device as vulkan

PARTS = ("machine", "serve", "families", "speed", "split", "rest")
"""The parts of a report, in the order in which they run."""

MESHMOE = (sys.executable, "-m", "meshmoe.cli.main")

STEP_S_MAX = 1800.0
"""The time after which a step counts as hung."""

_MAIN_ROWS = ("bits", "decode:64", "replayed:64", "prefill:4096", "decode:4096", "decode:16x64", "prefill:32000")
"""The rows of the part ``speed``."""

_PROMPTS = ("The quick brown fox", "def fibonacci(n):\n    return n if n < 2 else " * 6)

type Outcome = Literal["passed", "FAILED", "TIMED OUT", "not run"]


class Step(NamedTuple):
    """One process of a report.

    Attributes:
        name: Its label in the report.
        arguments: The arguments of the report's program, which is usually ``meshmoe``.
    """

    name: str
    arguments: Sequence[str]


@dataclass(frozen=True)
class ReportPlan:
    """The contents of a report.

    Attributes:
        devices: The GPU APIs to test, as values of ``--device``.
        parts: Some of `PARTS`.
        families: The families to compare with the CPU.
        models: The arguments of ``bench kernels`` that select each full-size model, by the model's name.
        options: Further arguments of ``bench kernels`` for those models.
        served: The arguments that select the model of the parts ``serve`` and ``split``; empty for their defaults.
    """

    devices: Sequence[str]
    parts: Sequence[str]
    families: Sequence[str]
    models: dict[str, Sequence[str]]
    options: Sequence[str] = ()
    served: Sequence[str] = ()

    def stages(self) -> Iterator[list[Step]]:
        """Yield the steps in order. Those of one list measure no speed, so they may run concurrently."""
        if "machine" in self.parts:
            yield [Step("machine", ["doctor"])]
        for device in self.devices:
            bench = "bench", "kernels", "--device", device, "--row", "bits"
            if "serve" in self.parts:
                yield [Step(f"{device} serve", ["bench", "gpu-serve", "--device", device, *self.served])]
            if "families" in self.parts:
                yield [Step(f"{device} {one}", [*bench, "--family", one]) for one in self.families]
            if "speed" in self.parts:
                yield from self._measure(device, "speed", _MAIN_ROWS)
            if "split" in self.parts:
                yield [Step(f"{device} split", ["bench", "gpu-split", "--device", device, *self.served])]
        if "rest" not in self.parts:
            return
        for device in self.devices:
            yield from self._measure(device, "rest", ("whole", "long", "half"))

    def _measure(self, device: str, part: str, rows: Sequence[str]) -> Iterator[list[Step]]:
        for name, model in self.models.items():
            chosen = [word for row in rows for word in ("--row", row)]
            arguments = ["bench", "kernels", "--device", device, *model, *chosen, *self.options]
            yield [Step(f"{device} {name} {part}", arguments)]


def usable_devices() -> list[str]:
    """Return the APIs through which a GPU can be opened. Raises `GpuError` with the reasons if there is none."""
    found = list[str]()
    reasons = list[str]()
    for device in ("cuda", "vulkan"):
        try:
            cuda.open_gpus() if device == "cuda" else vulkan.open_gpus(required=True)
            found.append(device)
        except GpuError as error:
            reasons.append(str(error))
    if not found:
        raise GpuError(f"no GPU can be used: {'; '.join(reasons)}")
    return found


class Report:
    """Runs steps, and writes their output to a file and to ``tell``.

    Attributes:
        outcomes: The result of each step that has ended, by its name.
    """

    def __init__(
        self,
        file: TextIO,
        tell: Progress,
        jobs: int,
        limit_s: float,
        program: Sequence[str] | None = None,
        step_s_max: float = STEP_S_MAX,
    ) -> None:
        """Prepare to run at most ``jobs`` steps at a time, and to stop after ``limit_s`` seconds in all.

        ``program`` precedes each step's arguments in place of ``meshmoe``.
        """
        self._program = program
        self._step_s_max = step_s_max
        self._file = file
        self._tell = tell
        self._jobs = trio.Semaphore(jobs)
        self._began_s = 0.0
        self._limit_s = limit_s
        self.outcomes = dict[str, Outcome]()

    async def run(self, stages: Iterator[list[Step]]) -> None:
        """Run all steps, whatever becomes of each, and end with a summary."""
        self._began_s = trio.current_time()
        for stage in stages:
            async with trio.open_nursery() as nursery:
                for step in stage:
                    await self._jobs.acquire()
                    nursery.start_soon(self._run_step, step)
        passed = sum(outcome == "passed" for outcome in self.outcomes.values())
        self._write("summary", f"{passed} of {len(self.outcomes)} steps passed")
        for outcome in ("FAILED", "TIMED OUT", "not run"):
            if names := [name for name, own in self.outcomes.items() if own == outcome]:
                self._write("summary", f"{outcome}: {', '.join(names)}")

    async def _run_step(self, step: Step) -> None:
        outcome: Outcome = "not run"
        if (left_s := self._began_s + self._limit_s - trio.current_time()) > 0:
            words = [*(["meshmoe"] if self._program is None else self._program), *step.arguments]
            self._write(step.name, " ".join(["$", *map(system.shell_word, words)]))
            code = await self._run_process(step, min(left_s, self._step_s_max))
            if code is None:
                outcome = "TIMED OUT"
            elif code:
                outcome = "FAILED"
            else:
                outcome = "passed"
            self._write(step.name, f"{outcome} with exit code {code}" if code else outcome)
        self.outcomes[step.name] = outcome
        self._jobs.release()

    async def _run_process(self, step: Step, limit_s: float) -> int | None:
        """Return the exit code of a step, or None if it was stopped at the time limit."""
        # A process that is killed cannot remove its random model, so that goes into a directory of this process.
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
            settings = {"TMPDIR": scratch, "PYTHONUNBUFFERED": "1", "PYTHONFAULTHANDLER": "1", "PYTHONUTF8": "1"}
            process = await trio.lowlevel.open_process(
                [*(MESHMOE if self._program is None else self._program), *step.arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                env=os.environ | settings,
            )
            assert process.stdout is not None
            rest = b""
            try:
                with trio.move_on_after(limit_s):
                    async for data in process.stdout:
                        *lines, rest = (rest + data).split(b"\n")
                        for line in lines:
                            self._write(step.name, line.decode(errors="replace"))
                    return await process.wait()
                return None
            finally:
                self._write(step.name, rest.decode(errors="replace"))
                if process.poll() is None:
                    _kill_tree(process.pid)
                with trio.move_on_after(10, shield=True):  # a process that waits for a hung driver cannot be killed
                    await process.wait()
                    await process.stdout.aclose()

    def _write(self, name: str, text: str) -> None:
        if not text.strip():
            return
        line = f"[{trio.current_time() - self._began_s:5.0f} s] {name}: {text.rstrip()}"
        self._file.write(line + "\n")
        self._file.flush()
        with suppress(OSError):  # a pipe or a terminal cannot be synchronized
            system.sync(self._file.fileno())
        self._tell(line)


def _kill_tree(pid: int) -> None:
    """Kill a process and those that it started, which would otherwise keep the GPU busy during the next step."""
    with suppress(psutil.NoSuchProcess):
        parent = psutil.Process(pid)
        for process in (*parent.children(recursive=True), parent):
            with suppress(psutil.NoSuchProcess):
                process.kill()


async def check_serving(device: str, model: Path | None, tell: Progress) -> None:
    """Start a node on a GPU and one on the CPU, and compare their tokens and log probabilities.

    Raises:
        MeshmoeError: A node does not serve, the results differ, or the GPU is unused or used with a warning.
    """
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        async with open_local_mesh(Path(directory)) as mesh:
            flags = ["--no-discovery", "--kv-cache", "256MiB", *(["--model", str(model)] if model else [])]
            gpu = mesh.add("gpu", *flags, "--device", device)
            cpu = mesh.add("cpu", *flags, "--device", "cpu")
            gpu.start()
            cpu.start()
            answers = list[list[object]]()
            for node in (gpu, cpu):
                await node.wait_status(lambda status: status["serving"]["ready"], "serving")
                body = {"model": "default", "max_tokens": 48, "temperature": 0, "logprobs": 1, "ignore_eos": True}
                choices = [(await node.complete({**body, "prompt": prompt}))["choices"][0] for prompt in _PROMPTS]
                answers.append([(choice["meshmoe"]["token_ids"], choice["logprobs"]) for choice in choices])
            status = await gpu.status()
            for line in gpu.log_path.read_text("utf-8", errors="replace").splitlines():
                if "GPU" in line:
                    tell(line)
    if status["gpu"] is None or status["gpu_warning"]:
        raise MeshmoeError(status["gpu_warning"] or "the node computes on its CPU; `meshmoe doctor` says why")
    if answers[0] != answers[1]:
        raise MeshmoeError(f"{status['gpu']['name']} gives other tokens or log probabilities than the CPU")
    tell(f"{status['gpu']['name']} passed its self-test, and serves the CPU's tokens and log probabilities")
