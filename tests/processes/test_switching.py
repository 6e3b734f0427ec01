"""Three real processes switch their model and back under load, and one of them is killed in between."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from collections.abc import Mapping
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any

import httpx2
import pytest
import trio

from meshmoe.lab.local_mesh import LocalMesh, LocalNode, open_local_mesh
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.library.places import find_model
from tests import forked
from tests.library.hub.hub_support import REPO, open_hub
from tests.processes.published_models import fetched

pytestmark = pytest.mark.mesh

NAMES = ("attic", "desk", "shed")
PROMPTS = ("The capital of France is", "def fibonacci(n):")
FLAGS = ("--threads", "1", "--local-memory", "off")


def body(prompt: str) -> dict[str, Any]:
    asked = {"model": "default", "prompt": prompt, "max_tokens": 16, "temperature": 0, "ignore_eos": True}
    return {**asked, "meshmoe": {"token_ids": True}}


async def answers_alone(directory: Path, model: Path) -> dict[str, list[int]]:
    async with open_local_mesh(directory) as mesh:
        node = mesh.add("alone", "--model", str(model), *FLAGS)
        node.start()
        await mesh.wait_serving()
        return {text: (await node.complete(body(text)))["choices"][0]["meshmoe"]["token_ids"] for text in PROMPTS}


class Scenario:
    """A mesh whose nodes have separate disks, with one client per node that checks every answer."""

    def __init__(self, mesh: LocalMesh, expected: Mapping[str, Mapping[str, list[int]]], **environment: str) -> None:
        self.mesh, self.expected = mesh, expected
        self.outcomes: Counter[tuple[str, str]] = Counter()
        self.down: set[str] = set()
        self.environments = {
            name: {"XDG_DATA_HOME": str(mesh.directory / name / "data"), "HF_HOME": str(mesh.directory / "hf")}
            for name in NAMES
        }
        self.environments["attic"] |= environment
        for name in NAMES:
            mesh.add(name, "--capacity", "60%", *FLAGS, environment=self.environments[name])

    async def command(self, name: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        environment = {
            **os.environ,
            **self.environments[name],
            "MESHMOE_SOCKET": str(self.mesh.nodes[name].socket_path),
        }
        return await trio.to_thread.run_sync(partial(forked.run, arguments, environment, timeout_s=900))

    async def use(self, name: str, model: str) -> None:
        done = await self.command(name, "model", "use", model)
        assert done.returncode == 0, done.stderr
        assert done.stdout.startswith("the mesh now serves ")

    async def ask_forever(self, node: LocalNode) -> None:
        for prompt in cycle(PROMPTS):
            was_down = node.name in self.down
            try:
                async with node.client(600) as client:
                    answer = await client.post("/v1/completions", json=body(prompt))
            except httpx2.TransportError:
                assert was_down or node.name in self.down, f"{node.name} has dropped a connection"
                await trio.sleep(0.5)
                continue
            if answer.status_code == 200:
                model = answer.json()["model"]
                assert answer.json()["choices"][0]["meshmoe"]["token_ids"] == self.expected[model][prompt]
                self.outcomes[node.name, model] += 1
            else:
                assert answer.status_code == 503 and "retry-after" in answer.headers, answer.text
                self.outcomes[node.name, "503"] += 1
            await trio.sleep(0.2)

    async def all_answer(self, model: str, *names: str) -> None:
        before = self.outcomes.copy()
        with trio.fail_after(600):
            while any(self.outcomes[name, model] == before[name, model] for name in names):
                await trio.sleep(0.1)

    async def there_and_back(self, first: str, second: str) -> None:
        """Start with the first model on attic's disk, switch to the second there, and switch back on shed."""
        mesh, (old, new) = self.mesh, self.expected
        attic, desk, shed = mesh.nodes.values()
        attic.start("--model", first)
        token = await mesh.join_token("attic")
        desk.start("--peer", token)
        shed.start("--peer", token)
        await mesh.wait_serving()
        await mesh.wait_settled()
        async with trio.open_nursery() as load:
            for node in mesh.nodes.values():
                load.start_soon(self.ask_forever, node)
            await self.all_answer(old, *NAMES)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.use, "attic", second)
                await shed.wait_status(lambda status: bool(status["switch"]), "told of the switch", 900)
                self.down.add("shed")
                await shed.stop()
            await self.all_answer(new, "attic", "desk")
            shed.start("--peer", token)
            await mesh.wait_serving()
            self.down.clear()
            await self.all_answer(new, *NAMES)
            await self.use("shed", old)
            await self.all_answer(old, *NAMES)
            load.cancel_scope.cancel()
        sys.stdout.write(f"answers by node: {dict(sorted(self.outcomes.items()))}\n")
        assert [node.exit_code for node in mesh.nodes.values()] == [None] * 3


@pytest.mark.slow
def test_tiny_models(tmp_path: Path) -> None:
    first, second = (make_tiny_checkpoint("qwen3_moe", tmp_path / f"m{seed}", seed=seed) for seed in (1, 2))
    weights_bytes = (second / "model.safetensors").stat().st_size

    async def main() -> None:
        models = {"m1": first, REPO: second}
        expected = {name: await answers_alone(tmp_path / f"a{name}", path) for name, path in models.items()}
        assert expected["m1"] != expected[REPO]
        async with open_local_mesh(tmp_path / "m") as mesh:
            scenario = Scenario(mesh, expected)
            await scenario.there_and_back(str(first), REPO)
            sent_bytes = hub.sent_bytes
            assert weights_bytes < sent_bytes < 1.2 * weights_bytes, "each byte comes from the hub once"

            await scenario.use("desk", REPO)
            assert hub.sent_bytes == sent_bytes, "a node without the download finds it in the mesh"
            state = mesh.directory / "attic" / "state"
            remove = partial(scenario.command, "attic", "rm", REPO, "--state", str(state))
            refused = await remove()
            assert (refused.returncode, f"the mesh shares {REPO}" in refused.stderr) == (2, True)
            await scenario.use("attic", str(first))
            assert (await scenario.command("attic", "model", "unshare", REPO)).returncode == 0
            assert list(state.glob("models/*/experts/*"))
            removed = await remove()
            assert removed.returncode == 0, removed.stderr
            assert not list(state.glob("models/*/experts/*"))

            attic = mesh.nodes["attic"]
            await attic.stop()
            attic.start("--model", REPO)
            await mesh.wait_serving()
            assert f"--model names {REPO}, but this mesh has switched to m1" in " ".join(
                attic.log_path.read_text().split()
            )
            assert hub.sent_bytes == sent_bytes, "an outdated service file downloads nothing"

            await attic.stop()
            attic.start("--new-mesh", "--model", str(second), "--capacity", "100%")
            status = await attic.wait_status(lambda status: status["serving"]["ready"], "serving")
            assert (status["model"]["name"], status["members"], status["switch"]) == ("m2", 1, None)
            await attic.stop()
            attic.start("--state", str(attic.directory / "state" / "former-meshes" / "1"))
            await mesh.wait_serving()

    with open_hub(second) as hub, pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_ENDPOINT", hub.url)
        trio.run(main)


@pytest.mark.soak
def test_published_models(tmp_path: Path) -> None:
    names = "HuggingFaceTB/SmolLM2-135M-Instruct", "ibm-granite/granite-3.1-1b-a400m-instruct"
    data_home = str(fetched(names[0]).parents[2])
    fetched(names[1])

    async def main() -> None:
        expected = {name: await answers_alone(tmp_path / f"a{at}", find_model(name)) for at, name in enumerate(names)}
        async with open_local_mesh(tmp_path / "m") as mesh:
            await Scenario(mesh, expected, XDG_DATA_HOME=data_home).there_and_back(*names)

    trio.run(main)
