"""Turns a chat into the token ids of a prompt: reads its files and images, applies the template, and truncates."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import trio
from msgspec.structs import replace

from meshmoe.api.prompt.encoder import PromptEncoder
from meshmoe.api.prompt.files.attached_files import with_file_texts
from meshmoe.api.prompt.files.image_files import image_file
from meshmoe.chat.chat_body import ChatBody, ChatMessage, settled
from meshmoe.chat.chat_template import ChatImages, Prompt, new_messages, render_chat
from meshmoe.chat.content import ContentPart, images_in
from meshmoe.chat.dropped import DroppedInput
from meshmoe.chat.errors import context_exceeded, wrong
from meshmoe.chat.formats import is_own_template
from meshmoe.chat.images import BLIND, PreparedImage
from meshmoe.chat.tools.model_formats import template_of
from meshmoe.core.errors import RequestError
from meshmoe.documents.document import page_images_max
from meshmoe.node.served_model import ServedModel
from meshmoe.node.serving.vision import VisionService

ANSWER_SHARE = 0.25
"""The share of the context that truncation leaves free for the answer."""

IMAGES_MAX = 32
"""The most images that a new message may have."""

_PREVIOUS_ANSWER = "what was said before"
"""Stands in for the answer at the end of Ollama's ``context``, so that the template renders what must follow it."""


async def encode_chat(
    encoder: PromptEncoder, body: ChatBody, truncate: bool, context: Sequence[int]
) -> tuple[Prompt, tuple[int, ...]]:
    """Return a chat's prompt as text and as token ids.

    Args:
        encoder: The model's prompt encoder.
        body: The chat.
        truncate: Whether to drop the oldest turns if the chat does not fit into the context. System messages stay.
        context: Token ids of an earlier conversation that the chat continues.

    Raises:
        RequestError: The chat cannot be represented for this model, or does not fit into the context.
    """
    service = encoder.model
    if not context:
        body = replace(body, messages=_with_defaults(encoder, body))
    new = new_messages(body.messages)
    has_vision = service.vision is not None and not service.vision.unsupported_reason
    page_images = page_images_max(service.context_tokens) if has_vision else 0
    messages, unread_files = await with_file_texts(body.messages, new, page_images)
    body = replace(body, messages=messages)
    images = _ImageLoader(service, body.messages, new, follows_urls=encoder.follows_urls)
    if context:
        before = [ChatMessage("user", "?"), ChatMessage("assistant", _PREVIOUS_ANSWER)]
        sight = await images.load(range(len(body.messages)))
        whole = replace(body, messages=before + body.messages)
        prompt = render_chat(service.tokenizer, whole, sight=sight)
        text = prompt.text.partition(_PREVIOUS_ANSWER)[2] or prompt.text
        ids = await encoder.encode(text, special_tokens=False, param="prompt")
        return prompt, encoder.check_ids([*context, *ids])

    turns = [at for at, message in enumerate(body.messages) if message.role == "user"]

    async def encode_from(begin: int) -> tuple[Prompt, tuple[int, ...]]:
        kept = [
            at for at, message in enumerate(body.messages) if at >= begin or message.role in ("system", "developer")
        ]
        shown = replace(body, messages=[body.messages[at] for at in kept])
        prompt = render_chat(service.tokenizer, shown, sight=await images.load(kept))
        attachments = prompt.dropped.attachments + sum(at in kept for at in unread_files)
        prompt = prompt._replace(dropped=DroppedInput(turns=sum(at < begin for at in turns), attachments=attachments))
        # A template spells out the special tokens. The transcript for base models needs the tokenizer to add them.
        return prompt, await encoder.encode(prompt.text, special_tokens=bool(prompt.stops), param="messages")

    try:
        return await encode_from(0)
    except RequestError as error:
        if error.code != "context_length_exceeded" or not truncate or len(turns) < 2:
            raise
    low = 1
    high = len(turns) - 1
    while low < high:
        middle = (low + high) // 2
        try:
            _, ids = await encode_from(turns[middle])
            fits = len(ids) <= service.context_tokens * (1 - ANSWER_SHARE)
        except RequestError:
            fits = False
        low, high = (low, middle) if fits else (middle + 1, high)
    return await encode_from(turns[_stable_cut(low, len(turns))])


def _with_defaults(encoder: PromptEncoder, body: ChatBody) -> list[ChatMessage]:
    """Begin a chat with the default system prompt if it has none, and with the messages of the model's Modelfile.

    Ollama puts those before the chat's own system prompt, which most of its templates then move to the front. A
    template from the model's files does not, so there the system prompt stays first.
    """
    settings = encoder.settings(body)
    messages = body.messages
    is_system = [message.role in ("system", "developer") for message in messages]
    has_system = any(is_system[:1] if settings.is_modelfiles_system else is_system)
    default = [ChatMessage("system", settings.system_prompt)] if settings.system_prompt and not has_system else []
    examples = [ChatMessage(*message) for message in settings.messages]
    at = 0
    if encoder.keeps_system_first or not is_own_template(template_of(encoder.model.tokenizer)):
        at = [*is_system, False].index(False)
    return [*default, *messages[:at], *examples, *messages[at:]]


async def count_chat(encoder: PromptEncoder, body: ChatBody, *, truncate: bool = False) -> int:
    """Return the number of tokens in a chat's prompt, even if it exceeds the context. See `encode_chat`."""
    body = settled(body)
    if truncate:
        with suppress(RequestError):  # if no cut fits, the client learns the full length
            _, ids = await encode_chat(encoder, body, True, ())
            return len(ids)
    encoder.counts_only = True
    _, ids = await encode_chat(encoder, body, False, ())
    return len(ids)


def _stable_cut(earliest: int, turns: int) -> int:
    """Choose the first turn to keep, so that the following requests of a conversation choose the same one.

    Keeping everything that fits would move the cut at every turn, and each request would miss the prefix cache. This
    keeps at least half of the turns that fit, and among those cuts takes the turn whose number is divisible by the
    highest power of two. The choice needs no state, so every node of the mesh makes the same one.

    Args:
        earliest: The number of the first turn from which the chat fits, counted from 0; at least 1.
        turns: How many turns the chat has.
    """
    return max(range(earliest, earliest + (turns - earliest) // 2 + 1), key=lambda turn: turn & -turn)


class _ImageLoader:
    """Prepares the images of one chat, each at most once and only as many as can fit into the context.

    Args:
        service: The model.
        messages: The chat.
        new: The indexes of the messages that the user has just written. A bad image in them fails the request.
            Elsewhere a note replaces the image, so that the conversation can continue.
        follows_urls: See `PromptEncoder`.
    """

    def __init__(
        self, service: ServedModel, messages: Sequence[ChatMessage], new: range, *, follows_urls: bool
    ) -> None:
        self._service = service
        self._follows_urls = follows_urls
        self._images = [images_in(message.content) for message in messages]
        self._new = new
        self._prepared: dict[int, PreparedImage | None] = {}

    async def load(self, indexes: Sequence[int]) -> ChatImages:
        """Prepare the images of the messages at ``indexes``, newest first.

        Raises:
            MeshmoeError: An image of a new message cannot be read, or the images alone fill the context, or the
                vision encoder cannot be loaded.
        """
        vision = self._service.vision
        if vision is None or vision.unsupported_reason:
            return ChatImages(BLIND if vision is None else vision.unsupported_reason)
        for at in self._new:
            if len(self._images[at]) > IMAGES_MAX:
                raise wrong(f"messages[{at}].content", f"a message may have at most {IMAGES_MAX} images")
        found: dict[int, PreparedImage] = {}
        tokens = 0
        context = self._service.context_tokens
        for at, image in [(index, one) for index in indexes for one in self._images[index]][::-1]:
            if id(image) not in self._prepared:
                self._prepared[id(image)] = await self._prepare(vision, image, at)
            if (prepared := self._prepared[id(image)]) is None:
                continue
            found[id(image)] = prepared
            tokens += prepared.row_count
            if tokens >= context:
                why = f"and the images alone take at least {tokens} tokens: send fewer or smaller images"
                raise context_exceeded("messages", context, why)
        return ChatImages("", await vision.mark() if found else "", found)

    async def _prepare(self, vision: VisionService, image: ContentPart, at: int) -> PreparedImage | None:
        try:
            places = vision.places if self._follows_urls else ()
            file = await trio.to_thread.run_sync(image_file, image, places, abandon_on_cancel=True)
            return await vision.look(file)
        except RequestError as error:
            if at in self._new:
                raise wrong(f"messages[{at}].content", str(error)) from None
            return None
