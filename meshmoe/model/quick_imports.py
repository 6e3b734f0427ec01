"""Speed up importing transformers' models by skipping what only training and compiling need. Import this first.

Half of a node's start-up time would go into imports that it never uses. transformers and torch import torch's compiler,
and with it sympy, only for decorators that exclude functions from compilation. They import scipy for losses and
torch.distributed for clusters. This module replaces the decorators with no-ops and reports the two packages as missing.
The real compiler is imported as soon as any other of its attributes is accessed.
"""

from __future__ import annotations

import contextlib
import importlib
import importlib.util
import sys
from collections.abc import Callable, Iterator
from importlib.machinery import PathFinder
from types import ModuleType
from typing import Any

import torch
import torch.distributed
import transformers.utils.import_utils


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


def _import_models() -> None:
    if "torch._dynamo" in sys.modules or importlib.util.find_spec("torchvision"):
        return  # The compiler is already imported, or transformers will import torchvision, which needs it.
    _Deferred("torch._dynamo", allow_in_graph=_unmarked, assume_constant_result=_unmarked, disable=_unmarked)
    importlib.import_module("torch.fx.experimental")
    _Deferred("torch.fx.experimental.symbolic_shapes", expect_true=bool)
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
