"""``meshmoe ps`` shows how much a real node has grown for each recommended model. Run it with -s for the figures."""

import base64
import io
import random
import shutil
import sys

import psutil
import pytest
import trio
from PIL import Image

from meshmoe.lab.local_mesh import open_local_mesh, start_process

pytestmark = pytest.mark.replicas

MIB = 1 << 20
SCHEMA = {"type": "json_schema", "json_schema": {"name": "any", "schema": {"type": "object"}}}


def requests_of(replica):
    """Yield what a client asks for, each of which makes the node take more."""
    yield "a prompt", {"prompt": random.Random(0).choices(range(300, 16_000), k=400)}
    yield "a schema", {"messages": [{"role": "user", "content": "Hi"}], "response_format": SCHEMA}
    if replica.encoder is not None and replica.reads_images:
        file = io.BytesIO()
        Image.new("RGB", (640, 480), "skyblue").save(file, "JPEG")
        url = f"data:image/jpeg;base64,{base64.b64encode(file.getvalue()).decode()}"
        yield (
            "an image",
            {"messages": [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}]},
        )


@pytest.fixture
def home(tmp_path_factory):
    directory = tmp_path_factory.mktemp("ps")
    yield directory
    shutil.rmtree(directory)


@pytest.mark.parametrize("is_shared", [False, True], ids=["local", "shared"])
def test_ps_is_within_15_percent_of_the_growth(replica, model_file, home, is_shared):
    own = {f"XDG_{kind}_HOME": str(home / kind) for kind in ("CACHE", "STATE", "DATA")}

    async def start(mesh, name, *flags):
        node = mesh.add(name, "--no-discovery", "--device", "cpu", *flags, environment=own)
        node.launch = start_process  # A forked node would begin with the memory of the tests.
        node.start()
        await node.wait_status(lambda status: status["serving"]["ready"] or status["phase"] == "idle", "ready")
        return node

    async def compare(node, client, idle_bytes):
        """Return what is shown and the growth, once they agree closely: the node frees its buffers when it is idle."""
        for _ in range(12):
            await trio.sleep(0.5)
            (model,) = (await client.get("/api/ps")).json()["models"]
            grown_bytes = psutil.Process(node.pid).memory_info().rss - idle_bytes
            if model["size"] == pytest.approx(grown_bytes, rel=0.05):
                break
        return model["size"], grown_bytes

    async def main():
        async with open_local_mesh(home) as mesh:
            node = await start(mesh, "idle", "--no-model", "--local-model", str(model_file))
            idle_bytes = psutil.Process(node.pid).memory_info().rss
            if is_shared:
                await node.stop()
                node = await start(mesh, "shares", "--model", str(model_file))
            figures = {}
            async with node.client(300) as client:
                name = (await client.get("/v1/models")).json()["data"][0]["id"]
                for what, body in requests_of(replica):
                    path = "/v1/completions" if "prompt" in body else "/v1/chat/completions"
                    answer = await client.post(path, json={"model": name, "max_tokens": 4, **body})
                    assert answer.status_code == 200, answer.text
                    figures[what] = await compare(node, client, idle_bytes)
                if not is_shared:  # The first load was into RAM, and the second maps the packed copy.
                    await client.post("/api/generate", json={"model": name, "keep_alive": 0})
                    while "unloaded" not in node.log_path.read_text():
                        await trio.sleep(0.1)
                    idle_bytes = psutil.Process(node.pid).memory_info().rss  # with the libraries that were imported
                    await client.post("/v1/completions", json={"model": name, **next(requests_of(replica))[1]})
                    figures["a reload"] = await compare(node, client, idle_bytes)
            return figures

    figures = trio.run(main)
    described = {what: f"{shown // MIB} of {grown // MIB} MiB" for what, (shown, grown) in figures.items()}
    sys.stdout.write(f"{replica.name}: {described}\n")
    for what, (shown_bytes, grown_bytes) in figures.items():
        assert shown_bytes == pytest.approx(grown_bytes, rel=0.15), what
