"""Changes one function of the product in memory, to see whether a check notices."""

import inspect
import multiprocessing
from importlib import import_module
from pathlib import Path
from types import CodeType


def plant(file, right, wrong):
    """Replace the code of the function that contains a text."""
    function, code = changed_function(file, right, wrong)
    function.__code__ = code


def changed_function(file, right, wrong):
    """Return the function that contains a text, and its code with another text."""
    module = import_module("meshmoe." + file.removesuffix(".py").replace("/", "."))
    source = Path(module.__file__).read_text(encoding="utf-8")
    assert source.count(right) == 1, f"{file} has changed"
    wrong += "\n" * (right.count("\n") - wrong.count("\n"))  # The other functions keep their line numbers.
    before = functions(compile(source, module.__file__, "exec"))
    after = functions(compile(source.replace(right, wrong), module.__file__, "exec"))
    (name,) = (name for name in before if before[name] != after[name])
    function = module
    for part in name.split("."):
        function = vars(function)[part]
    return inspect.unwrap(getattr(function, "fget", function)), after[name]


def functions(code):
    """Return the code of the functions and methods in a module's or a class's code, by qualified name."""
    found = {}
    for inner in code.co_consts:
        # The code of a function's annotations changes with the position at which the function ends.
        if isinstance(inner, CodeType) and inner.co_name != "__annotate__":
            found |= {inner.co_qualname: inner} if inner.co_flags & inspect.CO_NEWLOCALS else functions(inner)
    return found


def forked(function, *arguments):
    """Call a function in a forked process, so that what it plants ends with it."""
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.apply(function, arguments)
