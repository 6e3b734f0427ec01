"""The benchmarks that the docs mention still run. ``make benchmarks`` runs each once, at its smallest size.

The figures mean nothing at these sizes. Where a benchmark has no option for its size, its constants are replaced.
"""

import ast
import multiprocessing
import re
import shlex
import subprocess
import sys
from dataclasses import replace
from importlib import import_module
from itertools import islice
from pathlib import Path

import pytest

from meshmoe.cli.lab.bench.command import bench
from tests.namespaces import skip_without_limits, skip_without_namespaces

ROOT = Path(__file__).parents[2]

ELSEWHERE = {
    "bench gpu-report": "tests/lab/bench/test_gpu_report.py",
    "bench start": "tests/lab/bench/test_http.py",
    "bench http": "tests/lab/bench/test_http.py",
    "bench links": "tests/lab/bench/test_links.py",
    "bench kernels": "tests/lab/bench/test_bench_engine.py and test_offload.py, and an emulated GPU in tests/engine",
}
"""Benchmarks that other tests run."""

IMPORTED_ONLY = {
    "large_machine": "runs other benchmarks, and tests/lab/bench/test_large_machine.py checks their options",
    "long_context": "needs a patched build of llama.cpp",
}

PAIR = """
[default_link]
preset = "lan"
[nodes.left]
capacity = "60%"
threads = 1
domain = "prose"
[nodes.right]
capacity = "60%"
threads = 1
domain = "python"
"""

ONE_TURN = "--turns 1 --max-tokens 8"

CASES = {
    "bench mesh": (f"--topology {{pair}} --links namespaces --adapt 0 --streams 0 {ONE_TURN}", {}),
    "bench placement": ("--quick --no-optimum", {"meshmoe.lab.bench.placement.compare.cells": 1}),
    "bench scale": (
        "--nodes 2 --copies 2 --shape 2x8x32 --idle 0.5 --max-tokens 64 --directory {directory}",
        {"meshmoe.lab.bench.servers.scale.CALM_S": 0.0},
    ),
    "added_node_planned": ("1 11", {"TOLERANCE": 1e9}),
    "batch_job": ("{tiny} --requests 60", {"WINDOW_S": 0.05, "PAUSE_S": 0.01, "ROUNDS": 1}),
    "chain_model": ("{directory}/model.gguf 8", {}),
    "chats": ("", {"SIZES": ((2, 400), (20, 4000)), "ROUNDS": 1, "GROWTH_MAX": 1e9}),
    "compact_or_paged": ("{directory} --layers 2", {"WARM": 2, "TOKENS": 2, "DISKS_BYTES_PER_S": (1 << 30,)}),
    "consumer_gpus": ("", {"PUBLISHED": 1}),
    "gossip": ("1", {"RUNS": ((10, 0.0, 2),), "SIZES": (10,)}),
    "gpu_policy": ("", {"BUSES": {"one upload a step": (1, 1.0)}}),
    "group_models": ("{directory}", {}),
    "group_wire": ("", {"TURNS": 1, "EXCHANGES": 5}),
    "half_memory": ("{gguf} {llama_bench}", {}),
    "integer_attention": ("{texts} {tiny} --tokens 16", {}),
    "iq_formats": ("{directory} {llama_bench} IQ2_XXS", {"LAYERS": 1, "TURNS": 1}),
    "membership": ("1", {"LAN_SIZES": (3,), "WAN_SIZES": (3,)}),
    "mtp": ("{directory}/model 1", {"LAYERS": 4, "TURNS": 3, "HIDDEN": 256, "VOCABULARY": 512, "EXPERTS": 8}),
    "one_way": ("--rate 200mbit", {"ROUNDS": 1}),
    "pipeline_limit": ("{bundled} --turns 1", {"ROWS": {"2 responses": (4, 2, 2)}}),
    "planning": ("--mesh two-gpu-pcs --candidates 4", {"TOLERANCE": float("inf")}),
    "rounding": ("{texts} {tiny}", {"WINDOWS_MAX": 1}),
    "schema_compiling": ("--rounds 1", {}),
    "schema_corpora": ("{directory}", {}),
    "turns": ("{directory} --layers 1 --rounds 1", {}),
    "weight_transfer": ("{directory}/model.gguf --rate 20mbit", {}),
    "wire": ("", {"TURNS": 1, "ROUNDS": 2}),
}
"""The further arguments of each benchmark, and the values of its constants. See `shrunk` for integers."""

NEED_NAMESPACES = ("bench mesh", "one_way", "weight_transfer")
NEED_LIMITS = ("compact_or_paged", "half_memory")
CHANGE_THEIR_PROCESS = ("compact_or_paged", "group_wire", "wire")
PRINT_NOTHING = ("chain_model", "group_models")


def test_every_documented_benchmark_has_a_case():
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    text = "".join(page.read_text(encoding="utf-8") for page in pages)
    documented = {
        *re.findall(r"meshmoe (bench [a-z][\w-]*)", text),
        *re.findall(r"tests\.benchmarks\.(?:\w+\.)?(\w+)", text),
    }
    known = [*CASES, *ELSEWHERE, *IMPORTED_ONLY]
    assert len(documented) > 20
    assert not [name for name in documented if not any(f"{case} ".startswith(f"{name} ") for case in known)]


@pytest.mark.soak
@pytest.mark.parametrize("name", CASES)
def test_a_benchmark_runs(name, tmp_path_factory, files, monkeypatch, capfd):
    if name in NEED_NAMESPACES:
        skip_without_namespaces()
    directory = tmp_path_factory.mktemp("b")  # short, because it gets sockets
    if name.startswith(NEED_LIMITS):
        skip_without_limits(directory)
    arguments, constants = CASES[name]
    words = shlex.split(f"{name} {arguments}".format(directory=directory, **files))
    if name in CHANGE_THEIR_PROCESS:
        program = f"from {__name__} import *; run({words!r}, CASES[{name!r}][1], pytest.MonkeyPatch())"
        subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True, timeout=600)
    else:
        run(words, constants, monkeypatch)
    printed = capfd.readouterr()
    assert name in PRINT_NOTHING or re.search(r"\d", printed.out)


@pytest.mark.soak
@pytest.mark.parametrize("name", IMPORTED_ONLY)
def test_a_benchmark_that_cannot_run_here_can_be_imported(name):
    script = import_script(name)
    assert script.__name__ in script.__doc__


def import_script(name):
    (path,) = Path(__file__).parent.rglob(f"{name}.py")
    return import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))


@pytest.fixture(scope="module")
def files(tmp_path_factory, tiny):
    from meshmoe.model.bundled import bundled_model_dir
    from tests.model.store.stores import small_gguf

    directory = tmp_path_factory.mktemp("files")
    (directory / "pair.toml").write_text(PAIR)
    (directory / "text.txt").write_text("A mesh is a network in which every node relays data. " * 20)
    (directory / "llama-bench").write_text("""#!/bin/sh\necho '[{"avg_ts": 10}]'\n""")
    (directory / "llama-bench").chmod(0o755)
    return {
        "tiny": tiny(),
        "gguf": small_gguf(directory / "small.gguf", "Q4_0", layers=2),
        "bundled": bundled_model_dir(),
        "pair": directory / "pair.toml",
        "texts": directory,
        "llama_bench": directory / "llama-bench",
    }


def run(words, constants, patch):
    """Run a command of ``meshmoe bench``, or a script's main block."""
    script = None if words[0] == "bench" else import_script(words[0])
    for path, value in constants.items():
        owner, _, name = path.rpartition(".")
        module = import_module(owner) if owner else script
        patch.setattr(module, name, shrunk(getattr(module, name), value))
    if words[0] not in CHANGE_THEIR_PROCESS or words[0] == "compact_or_paged":
        use_thin_models(patch)
    if script is None:
        bench.main(words[1:], standalone_mode=False)
        return
    if words[0] in CHANGE_THEIR_PROCESS:  # A spawned child would import the script again, with its own constants.
        fork = multiprocessing.get_context("fork")
        patch.setattr(multiprocessing, "get_context", lambda _: fork)
    patch.setattr(sys, "argv", words)
    main_block = ast.parse(Path(script.__file__).read_text(encoding="utf-8")).body[-1]
    try:
        exec(compile(ast.Module(main_block.body, []), script.__file__, "exec"), vars(script))
    except SystemExit as end:
        assert not end.code


def shrunk(before, value):
    """Return a constant's new value. An integer for a collection, or for a function's result, keeps that many items."""
    if not isinstance(value, int) or isinstance(before, int):
        return value
    if callable(before):
        return lambda *arguments, **keywords: list(islice(before(*arguments, **keywords), value))
    if isinstance(before, dict):
        return dict(list(before.items())[:value])
    return before[:value]


def use_thin_models(patch):
    """Have every random model written with a small shape, in place of a published one."""
    from meshmoe.lab.models import random_gguf
    from meshmoe.lab.models.random_gguf import GGUF_SHAPES, _attention, _experts, _norms

    whole = GGUF_SHAPES["qwen3-30b"]
    sizes = {"attention.head_count": 2, "attention.head_count_kv": 1, "expert_count": 16}
    thin = replace(
        whole,
        vocabulary=4096,
        hidden=256,
        settings={**whole.settings, **sizes, "expert_feed_forward_length": 256},
        attention=_attention(256, 256, 128, 256) | _norms(attn_q_norm=128, attn_k_norm=128),
        experts=_experts(16, 256, 256) | _norms(attn_norm=256, ffn_norm=256),
    )
    write = random_gguf.make_random_gguf

    def write_thin(path, shape, weights, layers=0, seed=0, **options):
        if shape.hidden < 1024:
            return write(path, shape, weights, layers, seed, **options)
        small = replace(thin, vocabulary=30_000) if options.get("embedding_scale", 1) != 1 else thin  # for its prompts
        return write(path, small, "Q4_0" if weights == "MXFP4" else weights, layers, seed, **options)

    for name, module in list(sys.modules.items()):
        if name.startswith(("meshmoe.lab.", "tests.benchmarks.")) and vars(module).get("make_random_gguf") is write:
            patch.setattr(module, "make_random_gguf", write_thin)
