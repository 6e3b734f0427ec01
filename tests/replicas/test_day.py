"""A user's day with each recommended model: two real nodes, with default flags except for their addresses."""

import base64
import io
import json
import re
import shutil

import pytest
import trio
from PIL import Image

from meshmoe.lab.local_mesh import open_local_mesh, start_process
from tests.library.hub.hub_support import environment, open_hub
from tests.processes.published_models import answered
from tests.replicas.conversations import tool

pytestmark = pytest.mark.replicas

QUESTION = {"role": "user", "content": "How is the weather?"}
CHAT = {"messages": [QUESTION], "max_tokens": 20, "seed": 1, "ignore_eos": True}
CITY = {"type": "string", "enum": ["Oslo", "Lima"]}
ENDS_OF_REASONING = {"gpt-oss": "200007", "Inkling": "200010"}
"""The tokens that end reasoning, in the models that cannot turn it off."""

WARNING = re.compile(r"^.*(?:\w+Warning: |Traceback|\[transformers\]).*$", re.MULTILINE)


@pytest.fixture
def home(tmp_path_factory):
    """A directory for the nodes, with a path that is short enough for sockets. Only their logs are kept."""
    directory = tmp_path_factory.mktemp("day")
    yield directory
    for weights in [*directory.glob("*/state"), *directory.glob("*/files")]:
        shutil.rmtree(weights)


def add_node(mesh, hub, name):
    files = mesh.directory / name / "files"
    own = {"XDG_CACHE_HOME": str(files / "cache"), "XDG_STATE_HOME": str(files / "state")}
    return mesh.add(name, "--no-discovery", environment=environment(hub, files / "model") | own)


def constrained(replica):
    """Return the fields that make a model with random weights come to the point."""
    bias = {token: 100 for name, token in ENDS_OF_REASONING.items() if name in replica.name}
    return {"reasoning_effort": "none", "logit_bias": bias, "max_tokens": 200, "seed": 1}


async def call_a_tool(node, replica):
    # Inkling's template is so short that the prompt would end before the first snapshot of its state.
    description = "Look up the weather." + " Be quick." * (70 if "Inkling" in replica.name else 0)
    request = {"messages": [QUESTION], "tools": [tool("weather", description, city=CITY)]}
    options = {"tool_choice": "required", "parallel_tool_calls": False, **constrained(replica)}
    first = await node.complete(request | options)
    (choice,) = first["choices"]
    assert choice["finish_reason"] == "tool_calls", choice
    (call,) = choice["message"]["tool_calls"]
    assert call["function"]["name"] == "weather"
    assert json.loads(call["function"]["arguments"]) in [{"city": city} for city in CITY["enum"]]

    result = {"role": "tool", "tool_call_id": call["id"], "content": "It is sunny."}
    request["messages"] += [choice["message"], result]
    second = await node.complete(CHAT | request | {"max_tokens": 2, "reasoning_effort": "none"})
    assert second["usage"]["prompt_tokens"] > first["usage"]["prompt_tokens"] + len(result["content"].split())
    assert second["usage"]["prompt_tokens_details"]["cached_tokens"] > 0


async def follow_a_schema(node, replica):
    schema = {"type": "object", "properties": {"city": CITY}, "required": ["city"]}
    wanted = {"type": "json_schema", "json_schema": {"name": "place", "schema": schema}}
    answer = await node.complete({"messages": [QUESTION], "response_format": wanted, **constrained(replica)})
    (choice,) = answer["choices"]
    assert choice["finish_reason"] == "stop", choice
    assert json.loads(choice["message"]["content"]) in [{"city": city} for city in CITY["enum"]]


def about_an_image(color):
    file = io.BytesIO()
    Image.new("RGB", (320, 200), color).save(file, "JPEG")
    url = f"data:image/jpeg;base64,{base64.b64encode(file.getvalue()).decode()}"
    content = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": QUESTION["content"]}]
    return {"messages": [{"role": "user", "content": content}], "max_tokens": 1}


async def show_an_image(node, replica, text_tokens):
    async with node.client(300) as client:
        answer = await client.post("/v1/chat/completions", json=about_an_image("skyblue"))
    if replica.encoder is None or not replica.reads_images:
        assert answer.status_code == 400
        assert "image" in answer.json()["error"]["message"]
    else:
        assert answer.status_code == 200, answer.text
        assert answer.json()["usage"]["prompt_tokens"] > text_tokens + 50


def holds_everything(status):
    own = next(peer for peer in status["peers"] if peer["is_self"])
    return own["experts_held"] == status["coverage"]["total"]


def uses_mtp(status):
    """Return whether a node has loaded the MTP layer or assistant, which may pause for a peer."""
    serving = status["serving"]
    is_paused = "is on another node" in serving["draft_warning"]
    return is_paused or any(one["source"] == "mtp" for one in serving["draft_sources"])


async def spend_the_day(mesh, hub, replica):
    desk = add_node(mesh, hub, "desk")
    attic = add_node(mesh, hub, "attic")
    desk.launch = start_process  # a forked node would not repeat the warnings of imports
    desk.start("--model", replica.name)
    attic.start("--peer", await mesh.join_token("desk"))
    await mesh.wait_serving()
    await attic.wait_status(holds_everything, "holding all experts")
    published = {file.name for file in hub.directory.rglob("*.gguf")}
    assert {file.name for file in desk.directory.glob("files/data/**/*.gguf")} == published

    chat = await desk.complete(CHAT)
    expected = chat["choices"][0]["meshmoe"]["token_ids"]
    assert len(expected) == CHAT["max_tokens"]
    await show_an_image(desk, replica, chat["usage"]["prompt_tokens"])
    await call_a_tool(attic, replica)
    await follow_a_schema(attic, replica)
    assert uses_mtp(await desk.status()) == (replica.has_mtp or replica.assistant is not None)

    await attic.wait_status(holds_everything, "holding all experts")  # a plan may have moved them meanwhile
    ids, _ = await answered(mesh, "attic", CHAT, dies="desk")
    assert desk.exit_code is not None
    assert ids == expected

    downloaded_bytes = hub.sent_bytes
    desk.launch = None
    desk.start("--model", replica.name)
    await mesh.wait_serving()
    ids, _ = await answered(mesh, "desk", CHAT)
    assert ids == expected
    assert hub.sent_bytes - downloaded_bytes < 1 << 20


@pytest.mark.usefixtures("model_file")
def test_a_day_from_the_download_to_a_restart(replica, repository, home):
    async def main(hub):
        async with open_local_mesh(home) as mesh:
            await spend_the_day(mesh, hub, replica)

    with open_hub(repository, replica.repository) as hub:
        trio.run(main, hub)
    for name in ("desk", "attic"):
        assert WARNING.findall((home / name / "node.log").read_text()) == []
