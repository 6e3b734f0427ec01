"""A published model that sees: three nodes say of a picture what transformers does, also when one dies."""

from __future__ import annotations

import base64
import gc
import io
import json
from pathlib import Path
from typing import Any

import pytest
import torch
import trio
from PIL import Image, ImageDraw
from transformers import AutoModelForImageTextToText, AutoProcessor

from meshmoe.lab.local_mesh import open_local_mesh
from tests.processes.published_models import NAMES, answered, fetched

pytestmark = pytest.mark.mesh

MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
QUESTIONS = ("Describe this picture.", "What colour is it?")
TOKENS = 40

REQUESTS = (
    (NAMES[0], 0, QUESTIONS[0]),
    (NAMES[0], 0, QUESTIONS[1]),
    (NAMES[0], 1, QUESTIONS[0]),
    (NAMES[1], 1, QUESTIONS[0]),
    (NAMES[2], 0, QUESTIONS[1]),
)
"""A node, a picture and a question. The first node's caches meet a known picture and a known question."""


def _drawn(shape: str, colour: str) -> Image.Image:
    image = Image.new("RGB", (320, 240), "white")
    getattr(ImageDraw.Draw(image), shape)((100, 60, 220, 180), fill=colour)
    return image


PICTURES = _drawn("ellipse", "red"), _drawn("rectangle", "blue")


def _whole(directory: Path, place: Path) -> Path:
    """The same model, told to look at a picture as a whole, and not at twelve parts of it, too."""
    place.mkdir()
    for path in directory.iterdir():
        (place / path.name).symlink_to(path)
    told = place / "preprocessor_config.json"
    settings = json.loads(told.read_text())
    told.unlink()
    told.write_text(json.dumps({**settings, "do_image_splitting": False}))
    return place


def _reference(directory: Path) -> dict[tuple[int, str], list[int]]:
    """What transformers writes in float32, taking the likeliest token each time."""
    processor: Any = AutoProcessor.from_pretrained(directory)
    model, found = AutoModelForImageTextToText.from_pretrained(directory, dtype=torch.float32).eval(), {}
    for at, question in {request[1:] for request in REQUESTS}:
        content = [{"type": "image"}, {"type": "text", "text": question}]
        text = processor.apply_chat_template([{"role": "user", "content": content}], add_generation_prompt=True)
        given = processor(images=[PICTURES[at]], text=[text], return_tensors="pt")
        with torch.no_grad():
            whole = model.generate(**given, max_new_tokens=TOKENS, do_sample=False)
        written = whole[0, given["input_ids"].shape[1] :].tolist()
        found[at, question] = written[:-1] if written[-1] == model.generation_config.eos_token_id else written
    del model
    gc.collect()
    return found


def _body(at: int, question: str) -> dict[str, Any]:
    out = io.BytesIO()
    PICTURES[at].save(out, "PNG")
    url = f"data:image/png;base64,{base64.b64encode(out.getvalue()).decode()}"
    content = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": question}]
    messages = [{"role": "user", "content": content}]
    return {"model": "default", "messages": messages, "max_tokens": TOKENS, "temperature": 0}


@pytest.mark.slow
def test_three_nodes_see_what_transformers_sees(tmp_path_factory: pytest.TempPathFactory) -> None:
    directory = _whole(fetched(MODEL), tmp_path_factory.mktemp("m") / "SmolVLM")
    wanted = _reference(directory)

    async def main() -> None:
        async with open_local_mesh(tmp_path_factory.mktemp("p")) as mesh:
            for node in NAMES:
                mesh.add(node, "--dtype", "float32", "--capacity", "70%", "--threads", "1")
            mesh.nodes[NAMES[0]].start("--model", str(directory))
            address = await mesh.join_token(NAMES[0])
            for node in NAMES[1:]:
                mesh.nodes[node].start("--peer", address)
            await mesh.wait_serving(*NAMES)
            await mesh.wait_settled(*NAMES)
            for node, at, question in REQUESTS:
                ids, text = await answered(mesh, node, _body(at, question))
                assert ids == wanted[at, question], text
            described = (0, QUESTIONS[0])
            ids, text = await answered(mesh, NAMES[0], _body(*described), dies="shed")
            assert "red" in text
            assert ids == wanted[described]

    trio.run(main)
