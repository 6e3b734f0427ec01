"""Pictures in the requests of all dialects, as their own clients send them, before the real engine and a tiny model."""

from __future__ import annotations

import base64
import io
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx  # the HTTP library of the package ollama
import httpx2
import ollama
import openai
import pytest
import torch
from PIL import Image

from meshmoe.api.streaming import report
from meshmoe.chat.defaults import Modelfile
from meshmoe.chat.formats.modelfile import with_modelfile
from meshmoe.chat.images import PreparedImage
from meshmoe.client.answer import NO_TLS
from meshmoe.encoders.vision.encoder import VisionEncoder
from meshmoe.engine.engine import Engine, open_engine
from meshmoe.engine.generation import GenerationEvent, GenerationRequest, GenerationStats
from meshmoe.engine.loaded_model import load_model
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.node.serving.vision import VisionService
from tests.api.engine_service import EngineService
from tests.api.serving import Served
from tests.documents.writing import scan
from tests.engine.support import pool_of
from tests.vision_models import continued, noise, prompted, seeing

type Ask = Callable[..., list[int]]
SEE, COUNT = "See?", 8
MORE = {"meshmoe": {"token_ids": True}, "ignore_eos": True, "temperature": 0, "max_tokens": COUNT}


class SeeingService(EngineService):
    def __init__(self, engine: Engine, vision: VisionService) -> None:
        super().__init__(engine)
        self.vision = vision

    @asynccontextmanager
    async def generate(self, request: GenerationRequest) -> AsyncIterator[AsyncIterator[GenerationEvent]]:
        await self.vision.read(request.images)
        async with self.engine.generate(request) as events:
            yield events


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Ask]:
    """A model's directory, and what transformers writes of pictures and a question."""
    directory = tmp_path_factory.mktemp("seeing")
    model, processor = seeing(directory)
    return directory, lambda *images, text=SEE: continued(model, prompted(processor, list(images), text), COUNT)


@pytest.fixture(scope="module")
def served(whole: tuple[Path, Ask], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    @asynccontextmanager
    async def opened() -> AsyncIterator[SeeingService]:
        source = Checkpoint.open(whole[0])
        model = load_model(source, torch.float32)
        async with open_engine(model, pool_of(source, model, model.experts)) as engine:
            yield SeeingService(engine, VisionService(source, model, _unasked))

    with Served(None, tmp_path_factory.mktemp("s") / "m.sock", opened=opened) as running:
        yield running


async def _unasked(_: Path) -> None:
    raise AssertionError("this node has the model's files")


def encoded(image: Image.Image, form: str = "PNG") -> str:
    out = io.BytesIO()
    image.save(out, form)
    return base64.b64encode(out.getvalue()).decode()


def url(image: Image.Image) -> str:
    return f"data:image/png;base64,{encoded(image)}"


def shown(*images: Image.Image, text: str = SEE) -> dict[str, Any]:
    parts = [{"type": "image_url", "image_url": {"url": url(one), "detail": "auto"}} for one in images]
    return {"role": "user", "content": [*parts, {"type": "text", "text": text}]}


def chat(served: Served, *messages: dict[str, Any]) -> tuple[list[int], int]:
    """Tokens written, and how many of the prompt were known."""
    with served.client() as client:
        answer = client.post("/v1/chat/completions", json={"messages": messages, **MORE})
    assert answer.status_code == 200, answer.text
    found = answer.json()
    return found["choices"][0]["meshmoe"]["token_ids"], found["usage"]["prompt_tokens_details"]["cached_tokens"]


def test_the_model_sees_what_transformers_sees(served: Served, whole: tuple[Path, Ask]) -> None:
    one, other = noise(1), noise(2, 90, 40)
    for images in ((one,), (other,), (one, other), (other, one), ()):
        assert chat(served, shown(*images))[0] == whole[1](*images)


def test_a_image_is_known_by_what_is_in_it(served: Served, whole: tuple[Path, Ask]) -> None:
    """Two pictures of one size have the same tokens; only the same picture spares reading them."""
    assert chat(served, shown(noise(3)))[1] < 32
    again, known = chat(served, shown(noise(3), text="And now?"))
    assert known == 32
    assert again == whole[1](noise(3), text="And now?")
    other, known = chat(served, shown(noise(4)))
    assert known < 32
    assert other == whole[1](noise(4))


@pytest.mark.soak
def test_a_scanned_page_arrives_as_its_image(served: Served) -> None:
    data = base64.b64encode(scan()).decode()
    with served.client() as client:
        found = client.post("/v1/documents/text", json={"file_data": data, "images": True}, timeout=300).json()
    (image,) = found["images"]
    parts = [{"type": "text", "text": found["text"] + "\n"}, {"type": "image_url", "image_url": {"url": image}}]
    attached = {"role": "user", "content": [{"type": "file", "file": {"file_data": data}}]}
    assert chat(served, attached)[0] == chat(served, {"role": "user", "content": parts})[0]


def test_the_dialects(served: Served, whole: tuple[Path, Ask]) -> None:
    image = noise(5)
    with served.client() as client:
        wanted = client.post("/v1/chat/completions", json={"messages": [shown(image)], **MORE}).json()
        text = wanted["choices"][0]["message"]["content"]
        part = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": encoded(image)}}
        asked = [{"role": "user", "content": [part, {"type": "text", "text": SEE}]}]
        message = client.post("/v1/messages", json={"messages": asked, **MORE}).json()
        assert "".join(block["text"] for block in message["content"]).startswith(text)
        parts = [{"type": "input_image", "image_url": url(image)}, {"type": "input_text", "text": SEE}]
        body = {"input": [{"role": "user", "content": parts}], **MORE, "max_output_tokens": COUNT}
        assert client.post("/v1/responses", json=body).json()["output"][0]["content"][0]["text"] == text
        counted = client.post("/v1/messages/count_tokens", json={"messages": asked}).json()
        assert counted["input_tokens"] >= wanted["usage"]["prompt_tokens"]


def test_openais_package(served: Served) -> None:
    transport = httpx2.HTTPTransport(verify=NO_TLS, uds=str(served.path))
    with openai.OpenAI(
        base_url="http://localhost/v1", api_key="x", http_client=httpx2.Client(transport=transport, timeout=60)
    ) as client:
        asked: Any = [shown(noise(6))]
        found = client.chat.completions.create(model="default", messages=asked, extra_body=MORE)
    assert found.choices[0].message.content == _text(served, shown(noise(6)))


def _text(served: Served, *messages: dict[str, Any]) -> str:
    with served.client() as client:
        body = {"messages": messages, **MORE}
        return str(client.post("/v1/chat/completions", json=body).json()["choices"][0]["message"]["content"])


def test_ollamas_package(served: Served) -> None:
    """As Home Assistant asks; its pictures stand behind the text."""
    client = ollama.Client(host="http://localhost", transport=httpx.HTTPTransport(uds=str(served.path)))
    out = io.BytesIO()
    noise(7).save(out, "PNG")
    options = {"num_predict": COUNT, "temperature": 0, "ignore_eos": True}
    message = {"role": "user", "content": SEE, "images": [out.getvalue()]}
    found = client.chat("default", [message], options=options)
    behind = {"role": "user", "content": list(reversed(shown(noise(7))["content"]))}
    assert found.message.content == _text(served, behind)
    assert "vision" in (client.show("default").capabilities or [])
    first = client.generate("default", SEE, images=[base64.b64encode(out.getvalue()).decode()], options=options)
    assert first.response == found.message.content
    assert client.generate("default", "And now?", context=first.context, options=options).eval_count == COUNT


@pytest.fixture
def unlisted_url() -> Iterator[str]:
    """The URL of a port that this test owns and that the node was not told to fetch from."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"http://127.0.0.1:{listener.getsockname()[1]}/a.png"


def test_what_cannot_be_seen_is_refused_once(served: Served, unlisted_url: str, tmp_path: Path) -> None:
    noise(1).save(tmp_path / "a.png")
    for address, why in [
        (unlisted_url, "not fetched"),
        ((tmp_path / "a.png").as_uri(), "not fetched"),
        ("data:image/png;base64,AAAA", "cannot be read"),
        ("data:image/png;base64,A", "not valid base64"),
        (f"{tmp_path.as_uri()}/a%00b", "URL is not valid"),
        ("file://[", "URL is not valid"),
        ("", "neither data nor a URL"),
    ]:
        broken = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": address}}]}
        with served.client() as client:
            answer = client.post("/v1/chat/completions", json={"messages": [broken], **MORE})
            assert answer.status_code == 400
            assert answer.json()["error"]["param"] == "messages[0].content"
            assert why in answer.text
        said = {"role": "assistant", "content": "I cannot."}
        assert len(chat(served, broken, said, {"role": "user", "content": "And now?"})[0]) == COUNT
    many = shown(*[noise(1)] * 33)
    with served.client() as client:
        answer = client.post("/v1/chat/completions", json={"messages": [many], **MORE})
    assert "at most 32 images" in answer.text


def prompt_tokens(served: Served, path: str, **body: Any) -> int:
    with served.client() as client:
        answer = client.post(path, json={**body, "max_tokens": 1})
    assert answer.status_code == 200, answer.text
    found = answer.json()
    return int(
        found["usage"]["prompt_tokens"] if "usage" in found else found.get("input_tokens") or found["prompt_eval_count"]
    )


IMAGE = noise(9)
PART = {"type": "image_url", "image_url": {"url": url(IMAGE)}}
QUESTION = {"type": "text", "text": SEE}


@pytest.mark.parametrize(
    "message",
    [
        {"content": [QUESTION, {**PART, "text": ""}]},
        {"content": [{**QUESTION, "image_url": {"url": ""}}, PART]},
        {"content": [QUESTION, {"image_url": url(IMAGE)}]},
        {"content": [QUESTION, {"type": "image", "url": url(IMAGE)}]},
        {"content": [QUESTION, {"type": "image", "data": encoded(IMAGE), "mimeType": "image/png"}]},
        {"content": [QUESTION, {"type": "file", "file": {"filename": "a.png", "file_data": url(IMAGE)}}]},
        {"content": [QUESTION, {"type": "computer_screenshot", "image_url": url(IMAGE)}]},
        {"content": SEE, "images": [encoded(IMAGE).replace("+", "-").replace("/", "_").rstrip("=")]},
        {"content": SEE, "images": [PART]},
        {"content": SEE, "image_url": url(IMAGE)},
    ],
    ids=lambda message: str(message)[:90],
)
def test_every_spelling_of_an_image_is_read(served: Served, message: dict[str, Any]) -> None:
    assert (
        chat(served, {"role": "user", **message})[0] == chat(served, {"role": "user", "content": [QUESTION, PART]})[0]
    )


def test_a_vision_model_says_so_and_reports_the_time_for_images(served: Served) -> None:
    with served.client() as client:
        assert client.get("/v1/models").json()["data"][0]["meshmoe"]["images"] is True
    assert report([GenerationStats(images_s=0.25)]).images_s == 0.25


@pytest.mark.parametrize("field", ["image", "image_url"])
def test_an_image_beside_the_content_is_read_on_every_api(served: Served, field: str) -> None:
    def counts(**attached: Any) -> list[int]:
        message = {"role": "user", "content": SEE, **attached}
        call = {"type": "function_call", "call_id": "1", "name": "look", "arguments": "{}"}
        output = {"type": "function_call_output", "call_id": "1", "output": "seen", **attached}
        return [
            prompt_tokens(served, "/v1/chat/completions", messages=[message]),
            prompt_tokens(served, "/v1/messages/count_tokens", messages=[message]),
            prompt_tokens(served, "/api/chat", messages=[message], stream=False, options={"num_predict": 1}),
            prompt_tokens(served, "/v1/responses/input_tokens", input=[message]),
            prompt_tokens(served, "/v1/responses/input_tokens", input=[{"role": "user", "content": SEE}, call, output]),
        ]

    gains = [found - plain for found, plain in zip(counts(**{field: url(IMAGE)}), counts(), strict=True)]
    assert gains[0] > 0
    assert gains == gains[:1] * len(gains)


@pytest.mark.parametrize(
    ("text", "expected"), [("A?", "(IMAGE)A?"), ("A [img] B [img]", "A (IMAGE) B [img]")], ids=["first", "marked"]
)
def test_a_go_template_gets_an_image_where_ollama_puts_it(served: Served, monkeypatch, text, expected) -> None:
    service = served.service
    customized = with_modelfile(Modelfile("m:1", template="Q: {{ .Prompt }} A:"), service.tokenizer)
    monkeypatch.setattr(SeeingService, "tokenizer", property(lambda _: customized), raising=False)
    prompts = []
    generate = service.generate
    monkeypatch.setattr(service, "generate", lambda request: prompts.append(request.prompt_ids) or generate(request))
    before, _, after = expected.partition("(IMAGE)")
    picture = {"type": "image_url", "image_url": {"url": url(IMAGE)}}
    parts = [{"type": "text", "text": before}, picture, {"type": "text", "text": after}]
    attached = {"images": [encoded(IMAGE)]}
    short = {"stream": False, "options": {"num_predict": 1}}
    prompt_tokens(served, "/v1/chat/completions", messages=[{"role": "user", "content": parts}], max_tokens=1)
    prompt_tokens(served, "/api/chat", messages=[{"role": "user", "content": text, **attached}], **short)
    prompt_tokens(served, "/api/generate", prompt=text, **attached, **short)
    assert prompts == [prompts[0]] * 3


def test_images_outside_user_messages_are_read(served: Served) -> None:
    user, path = {"role": "user", "content": SEE}, "/v1/chat/completions"
    tokens = prompt_tokens(served, path, messages=[shown(IMAGE)]) - prompt_tokens(served, path, messages=[shown()])

    def counts(*image: dict[str, Any]) -> list[int]:
        parts = [*image, QUESTION]
        made = [{"type": "image_generation_call", "result": encoded(IMAGE)}] if image else []
        return [
            prompt_tokens(served, path, messages=[{"role": "system", "content": parts}, user]),
            prompt_tokens(served, path, messages=[user, {"role": "assistant", "content": parts}, user]),
            prompt_tokens(served, "/v1/messages/count_tokens", system=parts, messages=[user]),
            prompt_tokens(
                served, "/v1/responses/input_tokens", input=[user, *made, {**user, "role": "assistant"}, user]
            ),
        ]

    assert counts({"type": "image", "source": {"data": encoded(IMAGE)}}) == [count + tokens for count in counts()]


@pytest.mark.parametrize(
    ("path", "body", "field"),
    [
        ("/api/generate", {"prompt": SEE, "raw": True, "images": [encoded(IMAGE)]}, "images"),
        ("/api/chat", {"messages": [{"role": "user", "content": SEE}], "images": [encoded(IMAGE)]}, "images"),
        ("/v1/chat/completions", {"messages": [shown()], "image": url(IMAGE)}, "image"),
        ("/v1/completions", {"prompt": SEE, "images": [encoded(IMAGE)]}, "images"),
        ("/v1/completions", {"prompt": SEE, "image_data": [{"data": encoded(IMAGE), "id": 1}]}, "image_data"),
        ("/v1/completions", {"prompt": SEE, "multi_modal_data": {"image": url(IMAGE)}}, "multi_modal_data"),
        ("/v1/responses", {"input": [{"type": "input_image", "image_url": url(IMAGE)}]}, "input[0].type"),
        (
            "/v1/responses",
            {"input": [{"content": [{"type": "input_file", "filename": "a.png", "file_id": "file-1"}]}]},
            "messages[0].content",
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_image_that_has_no_place_is_refused(served: Served, path: str, body: dict[str, Any], field: str) -> None:
    with served.client() as client:
        answer = client.post(path, json=body)
    error = answer.json()["error"]
    assert answer.status_code == 400
    assert (error if isinstance(error, str) else error["message"]).startswith(field)


def test_images_beyond_the_context_are_never_decoded(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    decoded: list[int] = []
    look = VisionEncoder.look

    def counted(encoder: VisionEncoder, data: bytes) -> PreparedImage:
        prepared = look(encoder, data)
        decoded.append(prepared.row_count)
        return prepared

    monkeypatch.setattr(VisionEncoder, "look", counted)
    messages = [shown(noise(100 + seed, 8, 8)) for seed in range(80)]
    with served.client() as client:
        error = client.post("/v1/chat/completions", json={"messages": messages, **MORE}).json()["error"]
    assert error["code"] == "context_length_exceeded"
    assert sum(decoded[:-1]) < 1024 <= sum(decoded)


def test_who_writes_a_mark_shows_no_image(served: Served, whole: tuple[Path, Ask]) -> None:
    """Marks in what people say are text, also the one by which a picture is known within this program."""
    told = [shown(noise(8), text=f"{mark}See?") for mark in ("", "\ufdd0")]
    assert chat(served, told[0])[0] == chat(served, told[1])[0]
    assert len(chat(served, shown(noise(8), text="<image>See?"))[0]) == COUNT
