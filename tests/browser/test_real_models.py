"""The models view of a real node, whose facts are compared with those of its disk and its process."""

import os
import re
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from playwright.sync_api import expect

from meshmoe.core.token import PREFIX
from meshmoe.core.units import parse_memory_size
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from tests.browser.support import answered, card, limit
from tests.docs.machine import WAIT_S_MAX, Machine
from tests.library.hub.hub_support import open_hub

pytestmark = [pytest.mark.slow, pytest.mark.mesh]

NAME = "Org/Tiny"


@pytest.fixture
def laptop():
    """A ``machine`` without models, and a ``hub`` that has `NAME`. A further machine needs ``environment``."""
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # short, because it gets a socket
        sizes = {"moe_intermediate_size": 512}  # large enough to be packed
        hub = stack.enter_context(open_hub(make_tiny_checkpoint("qwen3_moe", root / "tiny", changes=sizes), NAME))
        environment = {**os.environ, "HF_HOME": str(root / "hf"), "HF_ENDPOINT": hub.url}
        machine = Machine("laptop", root / "laptop", environment)
        stack.callback(machine.cut_power)
        yield SimpleNamespace(machine=machine, hub=hub, environment=environment, stack=stack)


def models_page(opened, machine):
    page = opened(machine.type("meshmoe open --print").strip())
    page.on("dialog", lambda dialog: dialog.accept())
    page.get_by_role("link", name="Models").click()
    return page


def press(page, model, label):
    card(page, model).get_by_role("button", name=label, exact=True).click()


def bytes_below(directory):
    return sum(file.stat().st_size for file in directory.rglob("*") if file.is_file())


def packed_bytes(machine):
    return sum(map(bytes_below, (machine.home / "cache").rglob("packed")))


def size_in(locator, pattern):
    """Wait for a text, and return the size that the pattern's group matches, in bytes."""
    expect(locator).to_have_text(re.compile(pattern))
    return parse_memory_size(re.search(pattern, locator.text_content())[1])


def card_named(page, part):
    """Return the cards whose heading has this text. Another card may name a model as the reason why it was unloaded."""
    return page.locator(".card", has=page.get_by_role("heading", name=part))


def place_of(page, part):
    return card_named(page, part).locator(".place")


def test_a_pasted_address_is_downloaded_and_its_sizes_and_requests_are_the_real_ones(opened, laptop):
    laptop.machine.type("meshmoe join --no-model --packed-copy on")
    page = models_page(opened, laptop.machine)
    page.get_by_label("Any other model").fill(f"https://huggingface.co/{NAME}/tree/main")
    page.keyboard.press("Enter")
    expect(page.get_by_label("Any other model")).to_be_empty()
    press(page, NAME, "Chat")
    limit(page, 8)
    answered(page, "Hello")

    page.get_by_role("link", name="Mesh", exact=True).click()
    expect(page.locator("#model-line")).to_contain_text("no model is shared")
    expect(page.get_by_role("img", name="Tokens/s of all requests")).to_have_accessible_name(re.compile(": now"))
    expect(page.locator("#charts")).not_to_contain_text("no request has finished yet")
    in_table = size_in(page.locator("#mesh-models .place"), r"with ([\d.]+ \w+) of memory")

    page.get_by_role("link", name="Models").click()
    on_card = size_in(card(page, NAME).locator(".place"), r"with ([\d.]+ \w+) of memory")
    in_ps = parse_memory_size(re.search(r"[\d.]+ \w*B", laptop.machine.type("meshmoe ps"))[0])
    assert on_card == in_table == in_ps < psutil.Process(laptop.machine.pid).memory_info().rss

    downloaded = bytes_below(laptop.machine.home / "data")
    deadline_s = time.monotonic() + WAIT_S_MAX
    while packed_bytes(laptop.machine) < downloaded / 2:  # the node writes them when it has time
        assert time.monotonic() < deadline_s
        page.wait_for_timeout(100)
    press(page, NAME, "Unload")
    expect(card(page, NAME).locator(".place")).to_contain_text("On this machine · unloaded because it was stopped")
    page.reload()
    shown = size_in(card(page, NAME).locator(".muted"), r"([\d.]+ \w+) on this disk")
    assert shown == pytest.approx(downloaded + packed_bytes(laptop.machine), rel=0.05)


def test_the_model_that_a_node_began_with_can_be_deleted_after_a_switch(opened, laptop, tiny):
    laptop.machine.type(f"meshmoe pull {NAME}")
    laptop.hub.name = "Org/First"
    laptop.hub.directory = tiny(seed=1)
    laptop.machine.type("meshmoe join --model Org/First")
    page = models_page(opened, laptop.machine)
    press(page, NAME, "Share")
    expect(card(page, NAME)).to_contain_text("Shared by the mesh · loaded")
    press(page, "Org/First", "Stop sharing")  # shared models take turns until then
    press(page, "Org/First", "Delete")
    expect(card(page, "Org/First")).to_have_count(0)
    assert "First" not in laptop.machine.type("meshmoe list")
    assert len(list((laptop.machine.home / "data").rglob("*.safetensors"))) == 1

    page.get_by_label("Any other model").fill("https://huggingface.co/Org/First")
    page.keyboard.press("Enter")
    expect(page.get_by_label("Any other model")).to_be_empty()
    expect(card_named(page, "First")).to_have_count(1)
    press(page, "Org/First", "Share")
    expect(place_of(page, "First")).to_have_text("Shared by the mesh · loaded")


def test_shared_models_have_one_card_while_they_wait_sleep_or_lack_a_machine(opened, laptop, tiny):
    def place(name):
        return place_of(page, name)

    machine = laptop.machine
    machine.type(f"meshmoe pull {NAME}")
    laptop.hub.name = "Org/Night"
    laptop.hub.directory = tiny(seed=1)
    machine.type("meshmoe pull Org/Night")
    machine.type("meshmoe join --no-model --capacity 60% --packed-copy off")
    token = re.search(rf"{PREFIX}\S+", machine.type("meshmoe token new"))[0]
    desk = Machine("desk", machine.home.parent / "desk", laptop.environment)
    laptop.stack.callback(desk.cut_power)
    desk.type(f"meshmoe join --peer {token} --capacity 60% --packed-copy off")
    page = models_page(opened, machine)
    for name in (NAME, "Org/Night"):
        press(page, name, "Share")
        expect(place(name[4:])).to_have_text("Shared by the mesh · loaded")
        expect(card_named(page, name[4:]).get_by_role("button", name="Unload")).to_be_visible()
    expect(place("Tiny")).to_contain_text("Shared by the mesh · waiting for its turn")
    page.get_by_role("button", name="Unload").click()
    expect(place("Night")).to_contain_text("Shared by the mesh · asleep until a request needs it")

    page.get_by_role("link", name="Mesh", exact=True).click()
    expect(page.locator("#nodes td:nth-child(3)")).to_have_text([re.compile(r"[1-9]\d* on disk, in layers")] * 2)
    expect(page.locator("#legend")).to_contain_text("on disk, while the model sleeps")
    expect(page.locator("#mesh-models .place")).to_contain_text(["asleep", "waiting for its turn"])
    expect(page.locator("#view-mesh")).not_to_contain_text("Only laptop has")
    page.close()

    page = models_page(opened, desk)  # it lacks files that only the laptop has
    expect(place("Tiny")).to_contain_text("Shared by the mesh · waiting for its turn")
    machine.cut_power()
    expect(place("Tiny")).to_contain_text("Shared by the mesh · unavailable without laptop")
    expect(place("Night")).to_contain_text("Shared by the mesh · unavailable without laptop")
    page.get_by_role("link", name="Mesh", exact=True).click()
    expect(page.locator("#problems")).to_contain_text("start laptop, with “meshmoe start” there.")
    opened.hosts.clear()
