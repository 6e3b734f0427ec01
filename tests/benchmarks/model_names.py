"""Times how a node resolves a name among many models, and counts the files that it touches meanwhile.

    python -m tests.benchmarks.model_names [MODELS]

A third of the models are downloads, a third are in Ollama's store, and the others were created from those.
"""

import sys
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import msgspec
import trio

from meshmoe.chat.defaults import Modelfile
from meshmoe.core.errors import RequestError
from meshmoe.library.created import CreatedModel, record_path
from meshmoe.library.creating import save_created
from tests.api.stand_in import StandInRegistry
from tests.library.hub.registry_support import LLAMA
from tests.node.local.ollama_store import add_to_ollama
from tests.node.local.support import install
from tests.node.support import settings

ROUNDS = 200

NAMES = {
    "a download": "owner1/model1",
    "a download without its owner": "MODEL2",
    "one of Ollama's": "theirs3",
    "a created one": "mine1:latest",
    "an unknown name": "nothing",
}


def fill(directory, count):
    """Put models into a directory, and return the settings of a node that finds them."""
    models = directory / "models"
    (directory / "source").mkdir()
    (directory / "source/model.gguf").write_bytes(LLAMA)
    for number in range(count // 3):
        download = install(directory / "source", models, f"owner{number}/model{number}")
        add_to_ollama(directory / "ollama", f"theirs{number}", model=LLAMA, system=b"%d" % number)
    first = save_created(models, CreatedModel(Modelfile("mine0:latest"), "source", str(download), len(LLAMA), 0))
    for number in range(1, count - 2 * (count // 3)):
        other = msgspec.structs.replace(first, modelfile=Modelfile(f"mine{number}:latest"))
        record_path(models, other.name).write_bytes(msgspec.json.encode(other))
    return settings(directory, "a", None, 1.0, models_dir=models, ollama_dirs=(directory / "ollama",))


@contextmanager
def no_files():
    """Make any use of the file system fail."""

    def refuse(*arguments, **_):
        raise AssertionError(f"resolving a name has touched {arguments[:1]}")

    with patch("io.open", refuse), patch.multiple("os", stat=refuse, lstat=refuse, scandir=refuse, open=refuse):
        yield


async def measure(directory, count):
    """Return the number of listed models, and the CPU seconds that each of `NAMES` takes."""
    host = SimpleNamespace(settings=fill(directory, count), network=None, model_source=None, worker=None, phase="idle")
    registry = StandInRegistry(host, SimpleNamespace(model_name="", model_aliases=()))
    times_s = {}
    async with trio.open_nursery() as nursery:
        await nursery.start(registry.run)
        await registry.refresh()
        with no_files():
            for what, name in NAMES.items():
                began_s = time.thread_time()
                for _ in range(ROUNDS):
                    with suppress(*([RequestError] if name == "nothing" else [])):
                        registry.select_listed(name)
                times_s[what] = (time.thread_time() - began_s) / ROUNDS
        nursery.cancel_scope.cancel()
    return len(registry.status()), times_s


def main():
    with tempfile.TemporaryDirectory() as directory:
        count, times_s = trio.run(measure, Path(directory), int(sys.argv[1]) if sys.argv[1:] else 500)
    print(f"CPU time to resolve a name among {count} models, without touching a file:")
    for what, time_s in times_s.items():
        print(f"{1e6 * time_s:7.0f} µs  {what}")


if __name__ == "__main__":
    main()
