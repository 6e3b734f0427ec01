"""``meshmoe restart`` fails no request, and never stops a node that would not come back."""

import os
import socket
import sys
from types import SimpleNamespace

import httpx2
import pytest
import trio

from meshmoe.cli.starting import checks, next_start
from meshmoe.cli.starting.service_environment import DETACHED
from meshmoe.core.errors import ConfigError
from meshmoe.core.files import NO_SETTINGS_VARIABLE
from meshmoe.core.system.base import BACKGROUND_VARIABLE
from meshmoe.lab.local_mesh import open_local_mesh
from tests.transport.support import free_port

ASKED = {"model": "default", "prompt": "The mesh is", "max_tokens": 24, "temperature": 0, "ignore_eos": True}


async def tokens_of(node):
    return (await node.complete(ASKED))["choices"][0]["meshmoe"]["token_ids"]


async def held_experts(node):
    status = await node.status()
    layers = enumerate(status["coverage"]["holders_by_layer"])
    return {(layer, index) for layer, experts in layers for index, holders in enumerate(experts) if 0 in holders}


def stored_experts(directory):
    return set(directory.glob("*/state/models/*/experts/*"))


@pytest.mark.soak
@pytest.mark.skipif(sys.platform == "win32", reason="the restarted process would have another id")
@pytest.mark.parametrize(("files", "capacity"), [("on one node", "75%"), ("on all nodes", "50%")])
def test_restarts_apply_settings_move_no_expert_and_fail_no_request(tmp_path, tiny, files, capacity):
    model = ["--model", str(tiny())]
    settings = tmp_path / "settings.toml"
    settings.touch()
    environment = {NO_SETTINGS_VARIABLE: "", "MESHMOE_SETTINGS": str(settings)}

    async def keep_asking(node, expected):
        while True:
            assert await tokens_of(node) == expected
            await trio.sleep(0.3)

    async def main():
        async with open_local_mesh(tmp_path) as mesh:
            flags = ("--threads", "1", "--capacity", capacity, "--groups", "off")
            nodes = [mesh.add(name, *flags, environment=environment) for name in "abc"]
            for node in nodes:
                node.prefix = ["env"]  # A forked node has no command line to repeat.
            nodes[0].start(*model)
            token = await mesh.join_token("a")
            for node in nodes[1:]:
                node.start("--peer", token, *(model if files == "on all nodes" else ()))
            await mesh.wait_serving()
            for node in nodes * 3:  # The plan follows these requests now, and not during the restarts.
                expected = await tokens_of(node)
                await trio.sleep(0.3)
            for node in nodes:
                await node.wait_status(lambda status: status["placement"]["quiet"], "done with planning")
            await mesh.wait_settled()
            held = {node: await held_experts(node) for node in nodes}
            custodies = {node: (await node.status())["custody"] for node in nodes}
            migrations = {node: (custody["given"], custody["taken"]) for node, custody in custodies.items()}
            stored = stored_experts(tmp_path)
            assert bool(stored) == (files == "on one node")
            settings.write_text('served-model-name = ["renamed"]\n')
            for node in nodes:
                async with trio.open_nursery() as asking:
                    for other in set(nodes) - {node}:
                        asking.start_soon(keep_asking, other, expected)
                    await trio.run_process([sys.executable, "-m", "meshmoe", "restart", "--socket", node.socket_path])
                    asking.cancel_scope.cancel()
                migrations[node] = (0, 0)
                await node.complete(ASKED | {"model": "renamed"})
                assert stored_experts(tmp_path) <= stored
                for other in nodes:  # It may hold more, which it has loaded from its own disk for a request.
                    assert await held_experts(other) >= held[other]
                    custody = (await other.status())["custody"]
                    assert (custody["given"], custody["taken"]) == migrations[other]

    trio.run(main)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows keeps no sockets across a restart")
def test_a_lone_node_refuses_a_restart_that_would_strand_it_and_holds_requests_during_one(tmp_path, tiny):
    settings = tmp_path / "settings.toml"
    port = free_port(1)
    http = f'http = "127.0.0.1:{port}"\n'
    settings.write_text(http)
    environment = {NO_SETTINGS_VARIABLE: "", "MESHMOE_SETTINGS": str(settings)}

    async def restart(node):
        words = [sys.executable, "-m", "meshmoe", "restart", "--socket", node.socket_path]
        done = await trio.run_process(words, capture_stdout=True, capture_stderr=True, check=False)
        return done.returncode, (done.stdout + done.stderr).decode()

    async def keep_asking(client, expected, is_over):
        async with client:
            while not is_over.is_set():
                response = await client.post("/v1/completions", json=ASKED | {"meshmoe": {"token_ids": True}})
                if response.status_code != 200:  # It was being read at the moment when the node paused.
                    assert "is restarting" in response.text
                    refusals.append(response.text)
                else:
                    assert response.json()["choices"][0]["meshmoe"]["token_ids"] == expected
                await trio.sleep(0.1)

    async def main():
        async with open_local_mesh(tmp_path) as mesh:
            node = mesh.add("a", "--threads", "1", environment=environment)
            node.prefix = ["env"]
            node.start("--model", str(tiny()))
            await mesh.wait_serving()
            expected = await tokens_of(node)
            with socket.create_server(("127.0.0.1", 0)) as other:
                taken = other.getsockname()[1]
                for text, problem in {
                    f'http = "127.0.0.1:{taken}"\n': f"port {taken} of 127.0.0.1 is in use",
                    f"{http}api-key-file = '{tmp_path}/gone'\n": "gone",
                }.items():
                    settings.write_text(text)
                    code, said = await restart(node)
                    assert (bool(code), "a keeps running" in said, problem in said) == (True, True, True), said
                    assert await tokens_of(node) == expected
            settings.write_text(f'{http}served-model-name = ["renamed"]\n')
            is_over = trio.Event()
            async with trio.open_nursery() as asking:
                over_tcp = httpx2.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=120, trust_env=False)
                for client in (node.client(), over_tcp):
                    asking.start_soon(keep_asking, client, expected, is_over)
                code, said = await restart(node)
                is_over.set()
            assert (code, "has restarted" in said) == (0, True), said
            assert len(refusals) <= 2, "at most one of each client"
            await node.complete(ASKED | {"model": "renamed"})

    refusals = []
    trio.run(main)


def test_only_the_running_nodes_own_ports_are_no_obstacle(tmp_path):
    first = free_port(5)

    def check(http_port, listen_port):
        places = {"http": ("127.0.0.1", http_port), "listen": ("127.0.0.1", listen_port), "state_dir": tmp_path}
        checks._check_next_ports(SimpleNamespace(**places), [own.getsockname()])

    with socket.create_server(("127.0.0.1", first)) as own, socket.create_server(("127.0.0.1", first + 1)):
        check(first, first + 2)
        check(0, None)
        for http_port, listen_port, problem in (
            (first + 1, first + 2, f"port {first + 1} of 127.0.0.1 is in use: give another with --http"),
            (0, first, f"port {first + 1} of 127.0.0.1 is in use: give another with --listen"),
            (0, first + 1, "another program has it"),
            (first + 3, first + 2, "one of the three of --listen"),
        ):
            with pytest.raises(ConfigError, match=problem):
                check(http_port, listen_port)


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no file of variables")
@pytest.mark.parametrize("is_service", [True, False])
def test_a_restart_applies_the_checked_changes_in_a_services_file(tmp_path, monkeypatch, is_service):
    file = tmp_path / ".config" / "meshmoe.env"
    file.parent.mkdir()
    file.write_text('# mine\nMESHMOE_FLAGS="--threads 1"\nGONE=1\nSAME=$LITERAL\n')
    environment = {
        "MESHMOE_FLAGS": "--threads 1",
        "GONE": "1",
        "SAME": "as the service has read it",
        "HOME": str(tmp_path),
    }
    environment[BACKGROUND_VARIABLE] = "1" if is_service else DETACHED
    words = ["python", "meshmoe", "join", "--no-model", "--threads", "1"]
    monkeypatch.setattr(os, "environ", dict(environment))
    monkeypatch.setattr(sys, "orig_argv", words)
    checked = []

    async def check(launch, _):
        checked.append(launch)

    monkeypatch.setattr(next_start, "_check", check)
    start = next_start.NextStart()
    settings = SimpleNamespace(node="a", socket_path=tmp_path, state_dir=tmp_path, device="cpu")
    if is_service:
        file.write_text('MESHMOE_FLAGS="--threads 2\n')
        with pytest.raises(ConfigError, match=r"keeps running.* lacks a closing quote"):
            trio.run(lambda: start.check(settings, has_gpu=False))
        words = [*words[:4], "--threads", "2", "--name", "b"]
        environment |= {"MESHMOE_FLAGS": "--threads 2 --name b", "HF_TOKEN": "hf_x"}
        del environment["GONE"]
    file.write_text('MESHMOE_FLAGS="--threads 2 \\\n--name b"\nSAME=$LITERAL\nHF_TOKEN=hf_x\n')
    trio.run(lambda: start.check(settings, has_gpu=False))
    start.prepare()
    assert checked == [(sys.orig_argv, os.environ)] == [(words, environment)]
