"""Speed up importing transformers' models by skipping what only training and compiling need. Import this first.

Half of a node's start-up time would go into imports that it never uses. transformers and torch import torch's compiler,
and with it sympy, only for decorators that exclude functions from compilation. They import scipy for losses and
torch.distributed for clusters. This module replaces the decorators with no-ops and reports the two packages as missing.
The real compiler is imported as soon as any other of its attributes is accessed.

transformers also reads the source of all its models at every import, to learn which names they define. That list is
kept in meshmoe's cache directory.
"""

from __future__ import annotations

import builtins
import contextlib
import importlib
import importlib.metadata
import importlib.util
import operator
import os
import sys
from collections.abc import Callable, Iterator
from functools import cache, partial
from importlib.machinery import PathFinder
from pathlib import Path
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

import msgspec
import torch
import torch.distributed

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import cache_dir, write_whole
from meshmoe.core.system import system

type _ModelNames = dict[frozenset[str], dict[str, set[str]]]
"""The names that each of transformers' model modules defines, grouped by the packages that they need."""

_ON_PLAIN_SIZES: dict[str, Callable[..., object]] = {
    "expect_true": bool,
    "guard_or_false": bool,
    "guard_or_true": bool,
    "guard_size_oblivious": bool,
    "guarding_hint_or_throw": int,
    "has_free_unbacked_symbols": lambda _: False,
    "has_guarding_hint": lambda _: True,
    "is_nested_int": lambda _: False,
    "statically_known_true": bool,
    "sym_and": lambda *conditions: all(conditions),
    "sym_eq": operator.eq,
    "sym_or": lambda *conditions: any(conditions),
}
"""What torch's functions on symbolic sizes do with integers. Arithmetic on the meta device calls them."""


class _CachedNames(msgspec.Struct):
    """`_ModelNames`, with the installation of transformers that they were read from."""

    installation: str
    groups: list[tuple[frozenset[str], dict[str, set[str]]]]


class _Deferred(ModuleType):
    """A placeholder module that imports the real one when an attribute other than those given is accessed."""

    def __init__(self, name: str, **known: object) -> None:
        super().__init__(name)
        parent, _, own = name.rpartition(".")
        spec = PathFinder.find_spec(name, sys.modules[parent].__path__)
        self.__path__ = list(spec.submodule_search_locations or ()) if spec is not None else []
        self.__dict__.update(known)
        sys.modules[name] = self
        setattr(sys.modules[parent], own, self)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        if sys.modules.get(self.__name__) is self:
            del sys.modules[self.__name__]
        return getattr(importlib.import_module(self.__name__), name)


def _unmarked(function: Callable[..., Any] | None = None, *_: Any, **__: Any) -> Any:
    """A decorator that does nothing, with or without arguments."""
    return function if function is not None else _unmarked


def _model_names(scan: Callable[[], _ModelNames], models: Path, version: str) -> _ModelNames:
    """Return the result of ``scan`` from the cache, unless the directory ``models`` has been installed again."""
    try:
        file = cache_dir() / "imports"
        installation = f"{os.fsencode(models).hex()} {version} {system.changed_ns(models / '__init__.py')}"
    except (MeshmoeError, OSError):
        return scan()
    with contextlib.suppress(OSError, ValueError, msgspec.MsgspecError):
        cached = msgspec.msgpack.decode(file.read_bytes(), type=_CachedNames)
        if cached.installation == installation:
            return dict(cached.groups)
    found = scan()
    with contextlib.suppress(MeshmoeError):
        write_whole(file, msgspec.msgpack.encode(_CachedNames(installation, list(found.items()))))
    return found


def _import_transformers() -> Any:
    """Import transformers with `_model_names`. Its ``__init__`` scans, so its utilities are imported before that."""
    spec = None if "transformers" in sys.modules else importlib.util.find_spec("transformers")
    if spec is not None and spec.loader is not None and "site-packages" in Path(spec.origin or "").parts:
        package: Any = importlib.util.module_from_spec(spec)
        package.__version__ = importlib.metadata.version("transformers")
        sys.modules["transformers"] = package
        utilities: Any = importlib.import_module("transformers.utils.import_utils")
        define = utilities.define_import_structure

        @cache
        def define_structure(directory: Path, prefix: str | None = None) -> _ModelNames:
            scan = partial(define, directory, prefix)
            return _model_names(scan, directory, package.__version__) if prefix == "models" else scan()

        utilities.define_import_structure = define_structure  # for good, because it executes its `__init__` twice
        spec.loader.exec_module(package)
    return importlib.import_module("transformers")


def _promote_types_without_sympy() -> None:
    """Keep arithmetic on the meta device from importing sympy, only to check that no argument is one of its objects."""

    def import_if_loaded(name: str, *arguments: Any) -> Any:
        if name == "sympy" and name not in sys.modules:
            return SimpleNamespace(Basic=())  # nothing is an instance of an empty tuple
        return builtins.__import__(name, *arguments)

    stock: Any = torch._prims_common.elementwise_dtypes
    scope = stock.__globals__ | {"__builtins__": vars(builtins) | {"__import__": import_if_loaded}}
    quick = FunctionType(stock.__code__, scope, argdefs=stock.__defaults__)
    for name in ("torch._prims_common", "torch._meta_registrations"):
        if hasattr(sys.modules.get(name), quick.__name__):
            setattr(sys.modules[name], quick.__name__, quick)


def _import_models() -> None:
    transformers = _import_transformers()
    if "torch._dynamo" in sys.modules or importlib.util.find_spec("torchvision"):
        return  # The compiler is already imported, or transformers will import torchvision, which needs it.
    _Deferred("torch._dynamo", allow_in_graph=_unmarked, assume_constant_result=_unmarked, disable=_unmarked)
    importlib.import_module("torch.fx.experimental")
    _Deferred("torch.fx.experimental.symbolic_shapes", **_ON_PLAIN_SIZES)
    _promote_types_without_sympy()
    # transformers has already scanned the files of all its models, and would scan them again for this import.
    found = {name.removeprefix("models."): names for name, names in transformers._import_structure.items()}
    with _instead(transformers.utils.import_utils, "define_import_structure", lambda _: {frozenset(): found}):
        importlib.import_module("transformers.models")
    with (
        _instead(torch.distributed, "is_available", lambda: False),
        _instead(transformers.utils, "is_scipy_available", lambda: False),
    ):
        for name in ("integrations.moe", "modeling_utils", "generation.utils"):
            importlib.import_module(f"transformers.{name}")


@contextlib.contextmanager
def _instead(module: Any, name: str, value: object) -> Iterator[None]:
    usual = getattr(module, name)
    setattr(module, name, value)
    try:
        yield
    finally:
        setattr(module, name, usual)


_import_models()
