"""``meshmoe bench gpu-report`` keeps its results and goes on after a failure."""

import io
import os
import re
import shutil
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import trio
import trio.testing
from click.testing import CliRunner

from meshmoe.cli.lab.bench.command import bench
from meshmoe.lab.bench.gpu import report_steps as gpu_report
from meshmoe.lab.bench.gpu.report_steps import PARTS, Report, ReportPlan, Step
from meshmoe.model.bundled import bundled_model_dir

EMULATED = """
import sys
if "meshmoe.cli.main" in sys.orig_argv:
    from tests.emulated_gpu.device import EmulatedGpu
    from meshmoe.native import cuda
    cuda.open_gpus = lambda number=None: [EmulatedGpu(2 << 30)]
"""

HANGS = """
import subprocess, sys, time
print(subprocess.Popen([sys.executable, "-c", "import time; time.sleep(300)"]).pid)
time.sleep(300)
"""


def test_the_most_important_steps_come_first():
    plan = ReportPlan(["cuda", "vulkan"], PARTS, ["a", "b"], {"big": ["--model", "big"]})
    assert [[step.name for step in stage] for stage in plan.stages()] == [
        ["machine"],
        ["cuda serve"],
        ["cuda a", "cuda b"],
        ["cuda big speed"],
        ["cuda split"],
        ["vulkan serve"],
        ["vulkan a", "vulkan b"],
        ["vulkan big speed"],
        ["vulkan split"],
        ["cuda big rest"],
        ["vulkan big rest"],
    ]


def test_every_step_is_a_valid_command(tmp_path):
    plan = ReportPlan(["cuda"], PARTS[1:], ["gpt_oss"], {"big": [str(bundled_model_dir())]}, ["--program", "."])
    for (step,) in plan.stages():
        _, name, *arguments = step.arguments
        assert bench.commands[name].make_context(name, arguments).params["device"] == "cuda"


def test_a_crash_and_a_hang_stop_no_other_step_but_the_time_limit_does(monkeypatch):
    monkeypatch.setattr(gpu_report, "MESHMOE", (sys.executable, "-c"))
    file, children = io.StringIO(), []

    def tell(line):
        assert file.getvalue().endswith(line + "\n")
        if (last := line.split()[-1]).isdigit() and " hangs: " in line:
            children.append(psutil.Process(int(last)))
            clock.jump(gpu_report.STEP_S_MAX)

    clock = trio.testing.MockClock(rate=1)
    scripts = {"crashes": "import os; os.write(1, b'half \\xff'); os._exit(3)", "hangs": HANGS, "works": "print('so')"}
    steps = [*map(Step, scripts, zip(scripts.values())), Step("also hangs", [HANGS]), Step("late", ["print()"])]
    report = Report(file, tell, 1, 1.5 * gpu_report.STEP_S_MAX)
    trio.run(report.run, ([step] for step in steps), clock=clock)
    lines = [line.partition("] ")[2] for line in file.getvalue().splitlines()]
    assert lines[1:3] == ["crashes: half \ufffd", "crashes: FAILED with exit code 3"]
    assert "works: so" in lines
    assert lines[-4:] == [
        "summary: 1 of 5 steps passed",
        "summary: FAILED: crashes",
        "summary: TIMED OUT: hangs, also hangs",
        "summary: not run: late",
    ]
    assert len(children) == 2
    deadline_s = time.monotonic() + 30
    for child in children:
        with suppress(psutil.NoSuchProcess):
            while child.status() != psutil.STATUS_ZOMBIE:
                assert time.monotonic() < deadline_s
                time.sleep(0.01)


def test_an_output_that_cannot_be_written_is_named(tmp_path):
    result = CliRunner().invoke(bench, ["gpu-report", "--device", "cuda", "--output", str(tmp_path / "no" / "file")])
    assert "--output: cannot write" in str(result.exception)


@pytest.fixture
def emulated_gpu(tmp_path, monkeypatch):
    """Give every meshmoe process that the test starts an emulated GPU."""
    if shutil.which("g++") is None:
        pytest.skip("the emulated GPU needs g++")
    (tmp_path / "sitecustomize.py").write_text(EMULATED)
    paths = str(tmp_path), str(Path(__file__).parents[3]), os.environ.get("PYTHONPATH", "")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(paths))


@pytest.mark.slow
@pytest.mark.mesh
def test_two_nodes_that_share_the_emulated_gpu_are_compared_with_one(emulated_gpu, tiny):
    result = CliRunner().invoke(bench, ["gpu-split", "--device", "cuda", "--model", str(tiny()), "--tokens", "24"])
    assert result.exit_code == 0, result.output
    assert "the same tokens" in result.output and "killed during the prefill" in result.output
    on_gpu = re.search(r"node single has (\d+)% of the experts on the GPU", result.output)
    assert 40 <= int(on_gpu[1]) <= 70


@pytest.mark.slow
@pytest.mark.mesh
def test_a_report_on_the_emulated_gpu(emulated_gpu, tmp_path, tiny, monkeypatch):
    monkeypatch.delenv("MESHMOE_GPU_SELF_TEST")
    output = tmp_path / "report.txt"
    flags = ["--part", "serve", "--part", "families", "--family", "qwen3_moe", "--model", str(tiny())]
    result = CliRunner().invoke(bench, ["gpu-report", "--device", "cuda", "--output", str(output), *flags])
    assert result.exit_code == 0, result.output
    text = output.read_text()
    assert "an emulated GPU passed its self-test" in text and "qwen3_moe: the same bits" in text
