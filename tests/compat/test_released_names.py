"""Programs written against a release keep working."""

import ast
import dataclasses
import inspect
import re
import subprocess
import sys
from functools import cache, reduce
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Protocol
from unittest import mock

import pytest
from click.testing import CliRunner

from meshmoe.compat.renamed import MODULES
from meshmoe.core.config import parse_profile
from meshmoe.core.errors import ConfigError
from tests.compat.record_names import public_names, read_release

RELEASES = (
    "542c23b",
    "dff6fe9",
    "779de6d",
    "8900a2f",
    "e8dae656",
    "0a320c6d",
    "5c96c0ed",
    "18b9a412",
    "028c5d08",
    "9a143488",
    "a7bb55fa",
    "ab2632ac",
)
"""The released commits, oldest first. Each has a file of public names; see ``record_names.py``."""

RELEASED_AGAIN_LONGER = {
    "CardUse.__new__(name,memory_bytes,room_bytes,experts,expert_bytes)",
    "Question.__new__(peers,expires_s,settle)",
}
"""Named tuples whose length differs between releases. The length of the later release is kept."""

WITH_HIDDEN_FIELD = ("Context.__new__(", "StepRows.__new__(", "Step.__new__(", "Times.__new__(")
"""Named tuples whose last argument was no item in 0a320c6d."""


@cache
def instance_attributes(cls):
    """Names that a class annotates or assigns, which need not exist on the class itself."""
    if not cls.__module__.startswith("meshmoe"):
        return set()
    trees = [node for node in syntax_of(cls.__module__).body if getattr(node, "name", "") == cls.__name__]
    nodes = (node for tree in trees for node in ast.walk(tree))
    stored = (node for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store))
    return {node.attr for node in stored} | set(inspect.get_annotations(cls))


@cache
def syntax_of(module):
    return ast.parse(inspect.getsource(sys.modules[module]))


def is_kept(module, entry):
    name, is_function, parameters = entry.rstrip(")=").partition("(")
    *owners, last = name.split(".")
    owner = reduce(lambda found, part: getattr(found, part, None), owners, module)
    if owner is None:
        return False
    if last == "__protocol__":
        return Protocol in owner.__bases__
    if last == "__new__" and entry not in RELEASED_AGAIN_LONGER:  # Programs unpack named tuples.
        hidden = len(parameters.split(",")) - len(owner._fields)
        if hidden and not (hidden == 1 and entry.startswith(WITH_HIDDEN_FIELD)):
            return False
    if not hasattr(owner, last):
        last = getattr(inspect.getattr_static(owner, last, None), "current", last)
        return bool(owners) and not is_function and any(last in instance_attributes(cls) for cls in owner.__mro__)
    if entry.endswith("="):
        found = inspect.getattr_static(owner, last)
        found = inspect.getattr_static(owner, found.current, None) if getattr(found, "parts", 0) == [] else found
        return not isinstance(found, property) or found.fset is not None
    if not parameters:
        return True
    function = getattr(owner, last)
    released_of = {new: old for old, new in getattr(function, "released_keywords", {}).items()}
    wanted = parameters.split(",")
    ignored = getattr(function, "ignored_parameters", {})
    if any(ignored.get(one) not in (None, at) for at, one in enumerate(wanted, start=len(owners))):
        return False
    wanted = [one for one in wanted if one not in ignored]
    accepted = [one if one in wanted else released_of.get(one) for one in inspect.signature(function).parameters]
    known = {"self", "cls", *wanted, *released_of}
    for one in inspect.signature(function).parameters.values():
        is_required = one.default is one.empty and one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)
        if is_required and one.name not in known and not one.name.startswith("_"):
            return False
    return [one for one in accepted if one in wanted] == wanted


def lost_names(module, entries):
    try:
        loaded = import_module(module)
    except (AssertionError, ImportError):
        if not module.startswith("meshmoe.core.system."):
            raise
        # The module of another operating system cannot be imported, so only the names in its source are compared.
        source = re.sub(r"^(class |def |)_(?=[A-Za-z])", r"\1", Path(find_spec(module).origin).read_text(), flags=re.M)
        names = {name.partition("(")[0] for name in public_names(source)}
        return [entry for entry in entries if entry.partition("(")[0] not in names]
    lost = [entry for entry in entries if not is_kept(loaded, entry)]
    if "__all__" not in vars(loaded):
        names = {entry.partition("(")[0] for entry in entries if "." not in entry}
        lost += [f"{name} in import *" for name in names - {*getattr(loaded, "__all__", vars(loaded))}]
    return lost


@pytest.mark.parametrize("release", RELEASES)
def test_every_released_module_name_and_parameter_is_kept(release):
    released = read_release(Path(__file__).with_name(f"{release}.txt"))
    assert released
    lost = []
    for module, entries in released.items():
        if RELEASES.index(release) < RELEASES.index("8900a2f"):
            if module.startswith("-"):
                continue
            entries = [entry for entry in entries if not entry.startswith("-")]
        lost += [f"{module}: {entry}" for entry in lost_names(module, entries)]
    assert not lost, "add renamed names to meshmoe/compat/renamed.py, or adapt them:\n" + "\n".join(lost)


def test_a_moved_module_is_the_module_that_replaced_it():
    for released, current in MODULES.items():
        if not current.startswith(f"{released}."):
            assert import_module(released) is import_module(current)


def test_released_names_work_in_a_fresh_process():
    program = """
from meshmoe.core.box import *
import meshmoe.core.box
from meshmoe.core import box, resources
assert descriptors_to_be_had is resources.descriptor_limit and box is resources is meshmoe.core.box
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)


def test_a_moved_module_runs_as_a_script(tmp_path):
    (tmp_path / "current_script.py").write_text("import sys; print(__name__, *sys.argv[1:])")
    program = """
import runpy
from meshmoe.compat.renamed import MODULES
MODULES["meshmoe.script"] = "current_script"
runpy.run_module("meshmoe.script", run_name="__main__")
"""
    done = subprocess.run([sys.executable, "-c", program, "x"], cwd=tmp_path, capture_output=True, timeout=120)
    assert done.stdout == b"__main__ x\n", done.stderr


def test_assigning_a_released_name_changes_the_current_one(monkeypatch):
    monkeypatch.setattr("meshmoe.engine.card_engine.CARD_ROWS_MAX", 7)
    monkeypatch.setattr("meshmoe.model.hub.require_room", print)
    assert import_module("meshmoe.engine.backends.native.gpu").GPU_ROWS_MAX == 7
    assert import_module("meshmoe.model.hub.download").require_disk_space is print


def test_a_name_that_became_private_can_be_read_patched_and_imported_with_a_star():
    from meshmoe.custody import intake, rule

    original = intake._CREDIT_MAX
    assert "CREDIT_MAX" in intake.__all__
    assert "put" not in rule.__all__, "_put has always been private"
    for create in (False, True):
        with mock.patch("meshmoe.custody.intake.CREDIT_MAX", "patched", create=create):
            assert intake._CREDIT_MAX == "patched"
        assert intake.CREDIT_MAX == intake._CREDIT_MAX == original
    with mock.patch.object(intake, "_CREDIT_MAX", "patched"):
        assert intake.CREDIT_MAX == "patched"
    assert original == intake.CREDIT_MAX


def test_threads_import_a_moved_module_at_the_same_time():
    program = """
import time
from concurrent.futures import ThreadPoolExecutor
import meshmoe
def load(turn):
    time.sleep(0.01 * turn)
    from meshmoe.placement.plan import best_plan
    return best_plan
assert len(set(ThreadPoolExecutor(4).map(load, range(4)))) == 1
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)


@pytest.mark.slow
def test_a_package_that_is_gone_still_has_its_modules():
    program = """
from meshmoe.node.instance import worker
import meshmoe.node.instance.custody.file
import meshmoe.node.drivers.custody.file
assert worker is meshmoe.node.worker
assert meshmoe.node.instance.custody.file is meshmoe.node.drivers.custody.file
assert worker.log.name == "meshmoe.node.instance.worker"
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)


def test_released_keywords_and_attributes():
    from meshmoe.placement.mesh import Box, Machine

    machine = Box(100, card_bytes=40)
    assert type(machine) is Machine
    assert (machine.gpu_bytes, machine.card_bytes) == (40, 40)
    assert dataclasses.replace(machine, card_bytes=50).gpu_bytes == 50
    with pytest.raises(TypeError, match="cart_bytes"):
        Box(100, cart_bytes=40)


def test_a_subclass_may_override_a_released_method():
    from meshmoe.native.matrix import Matrix

    class Mine(Matrix):
        def let_go(self):
            return "mine"

    assert Mine.release_pages(None) == "mine"


def test_profiles_take_both_spellings():
    released = parse_profile('card = "19GB"\ncard_rate = "1GB/s"', "a.toml")
    assert released == parse_profile('gpu = "19GB"\ngpu_rate = "1GB/s"', "a.toml")
    assert released.gpu_bytes == released.card_bytes == 19_000_000_000
    with pytest.raises(ConfigError, match="keep only gpu"):
        parse_profile('card = "19GB"\ngpu = "1GB"', "a.toml")


def test_help_shows_the_standard_spelling_and_the_released_one_still_parses():
    from meshmoe.cli.join import join
    from meshmoe.lab.bench.command import bench

    shown = CliRunner().invoke(join, ["--help"]).output
    assert "--images-from" in shown
    assert "--pictures-from" not in shown
    assert join.make_context("join", ["--pictures-from", "x"]).params["images_from"] == ("x",)
    assert "  card " not in CliRunner().invoke(bench, ["--help"]).output
    assert bench.commands["card"].callback is bench.commands["gpu"].callback
