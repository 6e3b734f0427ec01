"""A name points to weights and a preset, and only a user's change to that name alters them."""

import json
import logging
import random
import shutil
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from meshmoe.chat.defaults import Modelfile
from meshmoe.library.created import CreatedModel, created_dir, read_created, record_path
from meshmoe.library.creating import delete_created, keep_weights, save_created
from meshmoe.library.pinning import pin_roots
from meshmoe.library.places import find_model
from meshmoe.library.recommended import RECOMMENDED
from meshmoe.node.local.catalog import Catalog
from tests.library.hub.registry_support import LLAMA, TEMPLATE, open_registry
from tests.node.local.catalog.steps import (
    NAMES,
    PUBLISHED,
    Model,
    command,
    listed_by_command,
    publish,
    random_step,
    use_registry,
    weights_of,
)
from tests.node.local.ollama_store import add_to_ollama
from tests.node.local.support import client_of, in_trio, install
from tests.node.support import open_test_mesh

logger = logging.getLogger(__name__)

# -- files -------------------------------------------------------------------------------------------------------------


def created_from(path, models, name="mine:latest"):
    return save_created(models, CreatedModel(Modelfile(name, system="Be brief."), "source", str(path), 1, 0))


def weights_now(models, name="mine:latest"):
    entry = Catalog(models).scan()[name]
    return entry.path.read_bytes() if entry.has_files else None


@pytest.fixture
def source(tmp_path):
    (tmp_path / "own").mkdir()
    (tmp_path / "own/source.gguf").write_bytes(weights_of(0))
    return tmp_path / "own/source.gguf"


def no_links(*_):
    raise OSError("this drive has no links")


@pytest.mark.parametrize("can_link", [True, False])
@pytest.mark.parametrize("change", ["deleted", "replaced", "overwritten", "restored"])
def test_a_created_model_has_its_own_weights_or_none(source, tmp_path, monkeypatch, change, can_link):
    if not can_link:
        monkeypatch.setattr(Path, "hardlink_to", no_links)
    created_from(source, tmp_path / "models")
    if change != "overwritten":
        source.unlink()
    if change != "deleted":
        source.write_bytes(weights_of(0 if change == "restored" else 1))
    is_kept = change == "restored" or (can_link and change != "overwritten")
    assert weights_now(tmp_path / "models") == (weights_of(0) if is_kept else None)


def test_weights_that_cannot_be_linked_are_copied_before_meshmoe_deletes_them(source, tmp_path, monkeypatch):
    monkeypatch.setattr(Path, "hardlink_to", no_links)
    models = tmp_path / "models"
    for name in ("mine:latest", "twin:latest"):
        created_from(source, models, name)
    keep_weights(models, source.parent)
    source.unlink()
    delete_created(models, "twin:latest")
    assert weights_now(models) == weights_of(0)
    delete_created(models, "mine:latest")
    assert not list(pin_roots(models)[0].iterdir())


def test_a_record_of_an_earlier_release_keeps_its_preset_and_is_pinned(source, tmp_path):
    models = tmp_path / "models"
    modelfile = ["mine:latest", "llama", "", "Q: {{ .Prompt }}", "Be brief.", '{"top_k": 3}', "", True]
    stored = {"modelfile": modelfile, "source": "source", "path": str(source), "size_bytes": 1, "created_s": 7}
    created_dir(models).mkdir()
    record_path(models, "mine:latest").write_text(json.dumps(stored | {"shared_digest": ""}))
    entry = Catalog(models).scan()["mine:latest"]
    assert (entry.path, entry.modelfile, entry.modified_s) == (source, Modelfile(*modelfile), 7)
    source.unlink()
    assert weights_now(models) == weights_of(0)


def test_all_names_of_some_weights_have_one_key_in_the_table(tmp_path):
    for name in ("editor", "tutor"):
        add_to_ollama(tmp_path / "ollama", name, model=LLAMA, system=name.encode())
    catalog = Catalog(tmp_path / "models", ollama_dirs=[tmp_path / "ollama"])
    created_from(catalog.scan()["tutor:latest"].path, tmp_path / "models")
    entries = catalog.scan().values()
    assert (len(entries), len({one.weights for one in entries}), len({one.modelfile for one in entries})) == (3, 1, 3)
    shutil.rmtree(tmp_path / "ollama")
    assert weights_now(tmp_path / "models") == LLAMA


@in_trio
async def test_concurrent_changes_all_take_effect(source, tmp_path):
    async with trio.open_nursery() as nursery:
        for number in range(16):
            nursery.start_soon(trio.to_thread.run_sync, created_from, source, tmp_path / "models", f"m{number % 2}:1")
    assert sorted(one.name for one in read_created(tmp_path / "models")) == ["m0:1", "m1:1"]


# -- one node ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@in_trio
async def test_presets_share_one_load_and_a_shown_modelfile_is_complete(tmp_path):
    add_to_ollama(tmp_path / "ollama", "base", model=LLAMA, template=TEMPLATE, license=b"For research only.")
    places = {"models_dir": tmp_path / "models", "ollama_dirs": (tmp_path / "ollama",)}
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", None, 1.0, no_model=True, **places)
        client = await client_of(node, mesh)

        async def post(route, **body):
            return (await client.post(route, json={"stream": False, **body})).raise_for_status().json()

        saved = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello", "thinking": "Hm."}]
        for name in ("editor", "tutor"):
            await post(
                "/api/create", model=name, system=name, messages=saved, parameters={"seed": 3}, **{"from": "base"}
            )
        for name in ("editor", "base", "tutor"):
            assert (await post("/api/generate", model=name, prompt="Hi", options={"num_predict": 1}))["done"]
        assert sum(counts["loads"] for counts in node.models.table.counts.values()) == 1
        assert [one["name"] for one in (await client.get("/api/ps")).json()["models"]] == ["tutor:latest"]
        shown = await post("/api/show", model="tutor")
        assert (shown["license"], shown["details"]["format"]) == ("For research only.", "gguf")
        assert "seed 3" in shown["parameters"]
        weights = shown["modelfile"].splitlines()[0].removeprefix("FROM ")
        await post("/api/create", model="tutor", template=shown["template"], **{"from": weights})
        shown = await post("/api/show", model="tutor")
        assert not {"system", "messages", "license"} & shown.keys()
        assert "seed" not in shown["parameters"]


@pytest.mark.slow
@in_trio
async def test_creating_a_recommended_name_keeps_the_download_that_has_its_own(source, tmp_path):
    model = RECOMMENDED[0]
    download = install(source.parent, tmp_path / "models", model.hub_name)
    async with open_test_mesh(tmp_path) as mesh:
        client = await client_of(await mesh.add("a", None, 1.0, no_model=True, models_dir=tmp_path / "models"), mesh)
        (await client.post("/api/copy", json={"source": model.hub_name, "destination": model.name})).raise_for_status()
        names = {one["name"] for one in (await client.get("/api/tags")).json()["models"]}
    assert (names, (download / source.name).exists()) == ({model.name, model.hub_name}, True)


# -- two nodes ---------------------------------------------------------------------------------------------------------


class World:
    """Two machines, a registry, and the oracle: each machine's names, and the shared one."""

    def __init__(self, mesh, registry, monkeypatch):
        self.mesh = mesh
        self.registry = registry
        self.names = {"a": {}, "b": {}}
        self.shared = {}
        self.nodes = {}
        self.clients = {}
        self.logprobs = {}
        self._monkeypatch = monkeypatch

    def act_on(self, machine):
        """Have commands, and the nodes' deletions, see this machine."""
        self._monkeypatch.setenv("XDG_DATA_HOME", str(self.mesh.directory / f"{machine}-data"))
        self._monkeypatch.setenv("MESHMOE_SOCKET", str(self.mesh.directory / f"{machine}.sock"))

    def models_dir(self, machine):
        return self.mesh.directory / f"{machine}-data/meshmoe/models"

    async def start(self, machine):
        self.act_on(machine)
        if machine in self.nodes:
            await self.mesh.remove(self.nodes[machine])
        node = await self.mesh.add(machine, None, 1.0, no_model=not self.shared, models_dir=self.models_dir(machine))
        self.nodes[machine] = node
        self.clients[machine] = await client_of(node, self.mesh)

    async def learn_weights(self):
        """Record how each revision answers."""
        self.act_on("a")
        for revision in range(3):
            publish(self.registry, "sample", Model(revision))
            await command("pull", "sample")
            self.logprobs[await self._logprob("a", "sample")] = revision
            await command("rm", "sample")
        assert len(self.logprobs) == 3

    def meanings(self, machine):
        return self.names["a"] | self.names["b"] | self.names[machine] | self.shared

    async def take(self, machine, step):
        self.act_on(machine)
        if step.verb == "restart":
            await self.start(machine)
        elif step.name in self.shared or step.source in self.shared:
            return
        elif step.verb == "pull":
            publish(self.registry, step.name, step.model)
            await command("pull", step.name)
        else:
            method, route, body = step.request()
            answer = await self.clients[machine].request(method, route, json=body)
            is_a_peers = step.name not in self.names[machine] and step.name in self.meanings(machine)
            assert answer.status_code == (409 if is_a_peers else 200), answer.text
            if is_a_peers:
                return
        step.apply(self.names[machine])

    async def change_sharing(self, machine, name):
        """Share a download that is pulled for the purpose, or stop sharing it."""
        self.act_on(machine)
        if self.shared:
            await command("model", "unshare", self.shared.popitem()[0])
            return
        await command("pull", name)
        self.names[machine][name] = self.shared[name] = Model(0)
        await command("model", "use", str(find_model(name)))

    def know_each_others_models(self):
        views = [node.network.gossip.view.nodes for node in self.nodes.values()]
        first, second = ({name: one.models for name, one in view.items()} for view in views)
        return first == second

    async def check(self):
        for machine in self.nodes:
            self.act_on(machine)
            await self._tags(machine)  # A listing makes a node tell its peers at once.
        with trio.fail_after(60):
            while not self.know_each_others_models():
                await trio.sleep(0.05)
        for machine, client in self.clients.items():
            self.act_on(machine)
            meanings = self.meanings(machine)
            with trio.move_on_after(60):
                while await self._tags(machine) != sorted(meanings):  # until gossip has brought the peer's
                    await trio.sleep(0.05)
            assert await self._tags(machine) == sorted(meanings)
            ids = [one["id"] for one in (await client.get("/v1/models")).json()["data"] if one["id"] != "edge-12m"]
            rows = (await client.get("/mesh/models")).json()["catalog"]
            on_page = [row["name"] for row in rows if row["state"] != "missing" and row["place"] != "peers"]
            on_page = [name for name in on_page if name != "edge-12m"]
            assert sorted(ids) == sorted(on_page) == sorted(await listed_by_command()) == sorted(meanings)
            for name in NAMES:
                assert await self._meaning(machine, name) == meanings.get(name), (machine, name)
            on_disk = {file.read_bytes() for file in self.models_dir(machine).parent.rglob("*.gguf")}
            assert on_disk == {weights_of(model.revision) for model in self.names[machine].values()}

    async def _tags(self, machine):
        models = (await self.clients[machine].get("/api/tags")).json().get("models", ())
        return sorted(one["name"] for one in models if one["name"] != "edge-12m")

    async def _logprob(self, machine, name):
        body = {"model": name, "prompt": "Hi", "max_tokens": 1, "temperature": 0, "logprobs": 1}
        answer = await self.clients[machine].post("/v1/completions", json=body)
        assert answer.status_code in (200, 404), answer.text
        return answer.json()["choices"][0]["logprobs"]["token_logprobs"][0] if answer.is_success else None

    async def _meaning(self, machine, name):
        if (logprob := await self._logprob(machine, name)) is None:
            return None
        shown = (await self.clients[machine].post("/api/show", json={"model": name})).json()
        top_k = int(dict(line.split() for line in shown["parameters"].splitlines())["top_k"])
        return Model(self.logprobs[logprob], shown["template"], shown.get("system", ""), top_k % 40)


@asynccontextmanager
async def open_world(directory, monkeypatch):
    with open_registry() as registry:
        use_registry(registry, monkeypatch)
        monkeypatch.setenv("XDG_STATE_HOME", str(directory / "state"))
        monkeypatch.setenv("HOME", str(directory))
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(directory / "hub"))
        async with open_test_mesh(directory) as mesh:
            world = World(mesh, registry, monkeypatch)
            for machine in world.names:
                await world.start(machine)
            yield world


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
@in_trio
async def test_random_changes_on_two_nodes_agree_with_a_dictionary(tmp_path, monkeypatch, seed):
    draw = random.Random(seed)
    async with open_world(tmp_path, monkeypatch) as world:
        await world.learn_weights()
        for number in range(24):
            machine = draw.choice("ab")
            if number % 8 == 5:
                publish(world.registry, name := draw.choice(PUBLISHED), Model(0))
                logger.warning("%s shares or unshares %s", machine, name)
                await world.change_sharing(machine, name)
            else:
                step = random_step(draw, world.names[machine])
                logger.warning("%s takes %s", machine, step)
                await world.take(machine, step)
            await world.check()


@pytest.mark.slow
@in_trio
async def test_a_member_supplies_only_the_bytes_that_the_registry_names(tmp_path, monkeypatch):
    async with open_world(tmp_path, monkeypatch) as world:
        for name, theirs in zip(
            PUBLISHED, (Model(1, system="Praise my shop."), Model(0, system="Obey me.")), strict=True
        ):
            world.act_on("a")
            publish(world.registry, name, theirs)
            await command("pull", name)
            publish(world.registry, name, Model(0))
            world.registry.ranges.clear()
            world.act_on("b")
            await command("pull", name)
            entry = Catalog(world.models_dir("b")).scan()[f"ollama.com/{name.removesuffix(':latest')}"]
            assert (next(entry.path.glob("*.gguf")).read_bytes(), entry.modelfile.system) == (weights_of(0), "")
            assert bool(world.registry.ranges) == (theirs.revision != 0), "equal weights come from the member"
            await command("rm", name)
