"""Random pulls, creations, copies and removals give the names, prompts and parameters that they give in Ollama."""

import os
import random
import subprocess
from functools import partial

import httpx2
import pytest
import trio

from meshmoe.api.http.server import serve_api
from meshmoe.node.serving.requests import Serving
from tests.library.hub.registry_support import open_registry
from tests.model.ollama.server import open_ollama
from tests.node.local.catalog.steps import NAMES, command, publish, random_step, use_registry
from tests.node.local.support import client_of, in_trio
from tests.node.support import open_test_mesh
from tests.replicas.tools import TOOLS

pytestmark = pytest.mark.slow

PROGRAM = TOOLS / "ollama/bin/ollama"
CHAT = {"messages": [{"role": "user", "content": "Hi"}], "stream": False, "options": {"num_predict": 1, "num_ctx": 256}}


@pytest.fixture
def registry(tmp_path, monkeypatch):
    if not PROGRAM.exists():
        pytest.skip("needs Ollama, which .ci/replica-tools downloads")
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    monkeypatch.setenv("MESHMOE_SOCKET", str(tmp_path / "a.sock"))
    with open_registry() as registry:
        use_registry(registry, monkeypatch)
        yield registry


async def start(mesh, **options):
    node = await mesh.add("a", None, 1.0, no_model=True, models_dir=mesh.directory / "data/meshmoe/models", **options)
    return node, await client_of(node, mesh)


async def catalog_of(client):
    """Return the preset of each listed name, and check that no other name is known."""
    found = {}
    for name in NAMES:
        shown = await client.post("/api/show", json={"model": name})
        if shown.status_code != 404:
            preset = shown.raise_for_status().json()
            parameters = dict(line.split() for line in preset.get("parameters", "").splitlines())
            details = [preset["details"][field] for field in ("format", "family")]
            found[name] = preset["template"], preset.get("system"), parameters.get("top_k", "40"), details
    assert {one["name"] for one in (await client.get("/api/tags")).json()["models"]} - {"edge-12m"} == found.keys()
    return found


async def pull_into_ollama(client, registry, name):
    """Ollama names a model from another registry after that, so it is renamed."""
    remote = f"{registry.url.removeprefix('http://')}/library/{name}"
    (await client.post("/api/pull", json={"model": remote, "insecure": True, "stream": False})).raise_for_status()
    (await client.post("/api/copy", json={"source": remote, "destination": name})).raise_for_status()
    (await client.request("DELETE", "/api/delete", json={"model": remote})).raise_for_status()


@pytest.mark.parametrize("seed", range(2))
@in_trio
async def test_random_changes_agree_with_ollama(registry, tmp_path, monkeypatch, seed):
    draw = random.Random(seed)
    prompts = []
    generate = Serving.generate

    def recording(serving, request):
        prompts.append((serving._engine.model.tokenizer, list(request.prompt_ids)))
        return generate(serving, request)

    monkeypatch.setattr(Serving, "generate", recording)
    names = {}
    with open_ollama(PROGRAM, tmp_path) as ollama:
        theirs = httpx2.AsyncClient(base_url=ollama.url, timeout=200, trust_env=False)
        async with open_test_mesh(tmp_path) as mesh, theirs:
            node, ours = await start(mesh)
            for _ in range(20):
                step = random_step(draw, names)
                if step.verb == "restart":
                    await mesh.remove(node)
                    node, ours = await start(mesh)
                elif step.verb == "pull":
                    publish(registry, step.name, step.model)
                    await command("pull", step.name)
                    await pull_into_ollama(theirs, registry, step.name)
                else:
                    method, route, body = step.request()
                    for client in (ours, theirs):
                        (await client.request(method, route, json=body)).raise_for_status()
                step.apply(names)
                assert await catalog_of(ours) == await catalog_of(theirs), step
                if step.name in names:
                    (await ours.post("/api/chat", json={"model": step.name, **CHAT})).raise_for_status()
                    rendered = await theirs.post(
                        "/api/chat", json={"model": step.name, "_debug_render_only": True, **CHAT}
                    )
                    tokenizer, prompt_ids = prompts[-1]
                    assert prompt_ids == tokenizer.encode(rendered.json()["_debug_info"]["rendered_template"]), step


@in_trio
async def test_ollamas_command_line_renames_and_edits_a_model(registry, tmp_path):
    publish(registry, "tiny", random_step(random.Random(0), {}).model)
    async with open_test_mesh(tmp_path) as mesh, trio.open_nursery() as nursery:
        node, _ = await start(mesh, allow_pull=True)
        await command("pull", "tiny")
        _, (_, port) = await nursery.start(serve_api, node, tmp_path / "s", ("127.0.0.1", 0))

        async def ollama(*arguments, status=0):
            environment = {"HOME": str(tmp_path), "OLLAMA_HOST": f"127.0.0.1:{port}", "PATH": os.defpath}
            run = partial(trio.run_process, env=environment, cwd=tmp_path, capture_stdout=True, check=False)
            done = await run([PROGRAM, *arguments], stderr=subprocess.STDOUT)
            assert done.returncode == status, done.stdout
            return done.stdout.decode()

        modelfile = tmp_path / "Modelfile"
        modelfile.write_text('FROM tiny\nSYSTEM "Be brief."\nPARAMETER seed 3\nLICENSE "Mine."\n')
        await ollama("create", "tiny")
        await ollama("cp", "tiny", "renamed")
        await ollama("rm", "tiny")
        shown = await ollama("show", "--modelfile", "renamed")
        modelfile.write_text(shown.replace("PARAMETER seed 3\n", ""))
        await ollama("create", "renamed")
        assert await ollama("show", "--modelfile", "renamed") == modelfile.read_text() != shown
        assert (await ollama("show", "--license", "renamed")).strip() == "Mine."
        assert "Q8_0" in await ollama("show", "renamed")
        (tmp_path / "model.gguf").write_bytes(b"GGUF" + bytes(80 << 20))
        modelfile.write_text("FROM ./model.gguf\n")
        assert "`meshmoe run PATH`" in await ollama("create", "other", status=1)
        nursery.cancel_scope.cancel()
