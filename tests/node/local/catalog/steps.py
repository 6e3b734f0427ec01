"""Random changes to a catalog, and a dictionary that says what each name must mean afterwards."""

import gc
import json
from typing import NamedTuple

import trio
from click.testing import CliRunner

from meshmoe.cli.main import cli
from tests.library.hub.registry_support import LLAMA

PUBLISHED = ("tiny:latest", "tiny:1b")
NAMES = (*PUBLISHED, "helper:latest", "helper:draft", "helper-draft:latest", "me/helper:draft")
"""Each of these resembles another, and must never answer for it."""

TEMPLATES = ("{{ .System }} Q: {{ .Prompt }} A: ", "Translate: {{ .System }}{{ .Prompt }}\nFrench:")
SYSTEMS = ("Be brief.", "You are a pirate.")


class Model(NamedTuple):
    """What a name means. ``revision`` selects `weights_of`."""

    revision: int
    template: str = TEMPLATES[0]
    system: str = ""
    top_k: int = 0


class Step(NamedTuple):
    """A change of one name. A pull publishes ``model`` first, and a creation has the ``layers`` of a request."""

    verb: str
    name: str
    source: str = ""
    model: Model | None = None
    layers: tuple[tuple[str, object], ...] = ()

    def request(self):
        """Return the method, the route and the body of the step in Ollama's API."""
        if self.verb == "create":
            return (
                "POST",
                "/api/create",
                {"model": self.name, "from": self.source, "stream": False, **dict(self.layers)},
            )
        if self.verb == "copy":
            return "POST", "/api/copy", {"source": self.source, "destination": self.name}
        return "DELETE", "/api/delete", {"model": self.name}

    def apply(self, names):
        """Change the oracle."""
        if self.verb == "remove":
            del names[self.name]
        elif self.verb == "pull":
            names[self.name] = self.model
        elif self.verb != "restart":
            layers = dict(self.layers)
            names[self.name] = names[self.source]._replace(**layers.pop("parameters", {}), **layers)


def random_step(draw, names):
    """Choose a step for a machine that has these names."""
    verb = draw.choice(("pull", "pull", "create", "create", "copy", "remove", "remove", "restart")) if names else "pull"
    if verb == "pull":
        return Step(verb, draw.choice(PUBLISHED), model=Model(draw.randrange(3), system=draw.choice(("", "Be kind."))))
    source = draw.choice(sorted(names))
    if verb in ("remove", "restart"):
        return Step(verb, source)
    choices = {"template": TEMPLATES, "system": SYSTEMS, "parameters": ({"top_k": 3}, {"top_k": 5})}
    layers = [(key, draw.choice(values)) for key, values in choices.items() if verb == "create" and draw.random() < 0.5]
    return Step(verb, draw.choice(NAMES), source, layers=tuple(layers))


def weights_of(revision):
    """Return a model whose normalization, and so its log probabilities, differ from those of the other revisions."""
    key = b"layer_norm_rms_epsilon"
    value_at = LLAMA.index(key) + len(key) + 4
    return LLAMA[:value_at] + bytes([0, 0, 0, 0x3A + revision]) + LLAMA[value_at + 4 :]


def use_registry(registry, monkeypatch):
    """Make a stand-in the only hub of this process."""
    monkeypatch.setenv("MESHMOE_OLLAMA_REGISTRY", registry.url)
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", registry.url)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)


def publish(registry, name, model):
    layers = {"template": model.template.encode(), "system": model.system.encode()}
    registry.publish(name, model=weights_of(model.revision), **{kind: text for kind, text in layers.items() if text})


async def command(*arguments):
    """Run a command in this process, and return its standard output."""
    result = await trio.to_thread.run_sync(CliRunner().invoke, cli, arguments)
    assert result.exit_code == 0, (arguments, result.output, result.exception)
    output = result.stdout
    del result
    if arguments[0] == "pull":
        gc.collect()  # it releases the lock on the download, as the end of the process would
    return output


async def listed_by_command():
    """Return the names in ``meshmoe list``, without the test model and the parts that are left of a shared one."""
    rows = json.loads(await command("list", "--json"))
    return [row["name"] for row in rows if row["name"] != "edge-12m" and row["place"] not in ("peers", "packed")]
