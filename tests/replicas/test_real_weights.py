"""The script of the GitHub workflow for real weights, with the trained Gemma 3 270M on a local hub."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.library.hub.hub_support import environment, open_hub
from tests.library.hub.registry_support import LLAMA, open_registry
from tests.replicas.tools import downloaded

pytestmark = pytest.mark.replicas

ROOT = Path(__file__).parents[2]
GEMMA = "test/gemma-3-270m-GGUF"


def run_script(tmp_path, *options):
    llama = shlex.join([str(downloaded("llama.cpp/bin/llama-perplexity")), "--threads", "1"])
    with open_hub(downloaded("gemma-3-270m"), GEMMA) as hub, open_registry() as registry:
        registry.publish("llama3.2", model=LLAMA)
        variables = environment(hub, tmp_path / "model") | {"MESHMOE_OLLAMA_REGISTRY": registry.url}
        command = [sys.executable, ROOT / ".ci/real-weights", "--llama-perplexity", llama, *options]
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)


def test_a_trained_gemma_has_llama_cpps_perplexity_on_one_node_and_on_two(tmp_path):
    # The model reads no images, so this selection leaves only the perplexity of the script's text.
    done = run_script(tmp_path, "--model", GEMMA, "--show", "llama3.2", "--only", "image")
    assert done.returncode == 0, done.stdout + done.stderr[-6000:]
    alone, together = re.findall(r"^- ok: perplexity (\S+) \([-+]0\.\d\d%\)$", done.stdout, re.MULTILINE)
    assert alone == together
    assert "- ok: two nodes have exactly the perplexity of one" in done.stdout


def test_the_script_goes_on_after_a_failure_and_reports_each(tmp_path):
    done = run_script(tmp_path, "--model", "test/absent", "--show", "phi4")
    assert (done.returncode, done.stdout) == (1, "- **FAILED**: show phi4\n- **FAILED**: pull test/absent\n")


def test_actionlint_accepts_the_workflows():
    tools = downloaded("actionlint/bin")
    workflows = sorted((ROOT / ".github/workflows").glob("*.yml"))
    command = [tools / "actionlint", "-shellcheck", tools / "shellcheck", *workflows]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_workflows_build_and_run_every_wheel():
    def matrix(workflow, job):
        return yaml.safe_load((ROOT / ".github/workflows" / workflow).read_text())["jobs"][job]["strategy"]["matrix"]

    wheels = re.search(r"^WHEELS := (.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)[1].split()
    assert matrix("wheels.yml", "build")["machine"] == wheels
    assert [one["machine"] for one in matrix("real-weights.yml", "check")["include"]] == wheels
