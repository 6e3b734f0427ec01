"""Finds the model that ``meshmoe run`` names among those of the nodes, and introduces it."""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.cli.progress", "meshmoe.library.places", "meshmoe.status.schema"]

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import quote

import msgspec

from meshmoe.cli.advice import is_in_mesh
from meshmoe.cli.chat.output import hint
from meshmoe.cli.chat.placing import files_of, place_model
from meshmoe.cli.client import NodeClient
from meshmoe.cli.progress import better_model
from meshmoe.cli.starting.terminal import can_ask
from meshmoe.core.errors import ConfigError, MeshmoeError, NoNodeError, NotReadyError, RequestError, UnknownModelError
from meshmoe.core.files import at_home
from meshmoe.core.system import system
from meshmoe.library.matching import DEFAULT_NAME, NAME_CHARS_MAX, is_default
from meshmoe.library.places import find_named
from meshmoe.library.recommended import name_to_pull, recommended_model
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.files.names import library_name
from meshmoe.status.schema import NodeStatus

_FAMILIES = (
    "all-minilm|bge|codegemma|codellama|codestral|deepseek|devstral|dolphin|embeddinggemma|gemma|glm|gpt|granite|"
    "hermes|inkling|kimi|lfm|llama|llava|magistral|minicpm|minimax|ministral|mistral|mixtral|moondream|mxbai|"
    "nemotron|nomic|olmo|phi|qwen|qwq|smollm|starcoder|tinyllama"
)
"""How the names of well-known models begin. Such a name needs neither a tag nor an owner to be recognized."""

_MODEL_NAME = re.compile(
    rf"""
    (?:https?://)?(?:hf|huggingface)\.co/\S+
    | (?=.*[a-z])\w[\w.-]*(?:/\w[\w.-]*){{1,2}}(?:[:@]\w[\w./:@-]*)?  # OWNER/NAME, but not a date
    | [a-z][\w.-]*:\w[\w.-]*  # NAME:TAG, but not a time
    | (?:{_FAMILIES})(?:[\d.-][\w.-]*(?<!\.))?
    | \S+\.gguf
    """,
    re.ASCII | re.IGNORECASE | re.VERBOSE,
)


_ORDINARY_WORD = re.compile(r"[A-Z][a-z]*|[A-Z]+|[a-z]|hello|hey|hi|test|[^a-zA-Z]*|.*\.")
"""Matches lone words that are prompts: a sentence's first or last word, one in capitals, a greeting, or a number."""

_INSTRUCTIONS = frozenset(
    ("analyze", "continue", "describe", "explain", "fix", "proofread", "review", "rewrite", "summarize", "translate")
)
"""Lone words that scripts send with piped text. No model has such a name."""

AS_PROMPT = "To send it as a prompt, add `--model default`"


class Client(Protocol):
    """This machine's node, or the nodes that ``--node`` names."""

    def get(self, path: str) -> bytes:
        """Return the body of a response."""

    def post_events(self, path: str, body: Any) -> Iterator[dict[str, Any]]:
        """Yield the chunks of a streamed response."""


def describe(client: Client, name: str | None) -> dict[str, Any]:
    """Return a model's entry in ``/v1/models``, by default that of the default model."""
    return dict(msgspec.json.decode(client.get(f"/v1/models/{quote(name or DEFAULT_NAME)}")))


def completion_details(client: Client, about: dict[str, Any]) -> dict[str, Any]:
    """Return the ``meshmoe`` field of a model's entry, with ``chat_template`` and ``sampling`` if it has them.

    Only a shared model that is awake has those in its entry. Another machine's node is not asked for them.
    """
    details: dict[str, Any] = about.get("meshmoe", {"chat_template": True})
    if "kind" not in details:
        return details
    if details["kind"] != "generate" or not isinstance(client, NodeClient):
        return {"chat_template": True}
    card = msgspec.json.decode(client.post("/api/show", {"model": about["id"]}))
    found = {"chat_template": card["template"] != "{{ .Prompt }}", "sampling": card["parameters"]}
    return {name: value for name, value in found.items() if value}


def has_default(client: Client) -> bool:
    """Return False if the node shares no model, and has none that was run last."""
    try:
        describe(client, None)
    except RequestError:
        return False
    except NotReadyError:  # the request itself waits for the node, or reports why it cannot
        pass
    return True


def available_name(client: Client, text: str) -> str | None:
    """Return the API's name for a model, also given its name in `meshmoe list`. None if no node has the model.

    Raises:
        MeshmoeError: There is no node, or the name fits several models.
    """
    try:
        describe(client, text)
    except RequestError:
        pass
    except NotReadyError:
        if is_default(text) or not (can_ask() and waits_for_mesh(client)):
            return text  # the request itself waits for the node, or reports why it cannot
    else:
        return text
    found = find_named(text)
    return available_name(client, found.name) if found is not None and found.name != text else None


def waits_for_mesh(client: Client) -> bool:
    """Return whether the node is away from its mesh without the shared model. Only then does a joining node list."""
    with suppress(MeshmoeError):
        client.get("/v1/models")
        return bool(msgspec.json.decode(client.get("/mesh/status"))["phase"] == "joining")
    return False


def is_listed(client: Client, text: str) -> bool:
    """Return whether a text names an available model, even if it has spaces, as the name of a file may."""
    with suppress(MeshmoeError):
        return len(text) <= NAME_CHARS_MAX and bool(describe(client, text))
    return False


def may_be_name(prompt: str) -> bool:
    """Return whether a prompt has the form of a model's name."""
    return re.fullmatch(r"\w[\w./:@-]{0,199}", prompt) is not None and not is_default(prompt)


def is_model_name(prompt: str) -> bool:
    """Return whether a prompt is so much like a model's name that continuing it as text would be a mistake."""
    if is_model_path(prompt):
        return True
    return len(prompt) <= 2 * NAME_CHARS_MAX and not is_default(prompt) and _MODEL_NAME.fullmatch(prompt) is not None


def is_model_path(text: str) -> bool:
    """Return whether a text is the path of a GGUF file, or has a separator and leads to a directory with weights."""
    with suppress(OSError, ValueError, MeshmoeError):  # it cannot be a path
        if text.lower().endswith(".gguf"):
            return at_home(text).is_file()
        if "/" in text or os.sep in text:
            return any(file.suffix in (".gguf", ".safetensors") for file in at_home(text).iterdir())
    return False


def may_be_model(word: str) -> bool:
    """Return whether a word may name a model that is not here. Ollama's library has names such as ``cogito``."""
    if is_model_name(word):
        return True
    if word in _INSTRUCTIONS or _ORDINARY_WORD.fullmatch(word):
        return False
    return may_be_name(word) and library_name(word) is not None


def require_model(client: Client, name: str, socket_path: Path | None, otherwise: str = AS_PROMPT) -> str:
    """Return the API's name for a model. On a terminal, it is downloaded or shared if the user agrees to that.

    ``socket_path`` is that of this machine's node, or None if the client talks to other nodes. ``otherwise`` is the
    advice for a user who did not mean a model.

    Raises:
        MeshmoeError: No node has the model. The message says how to get it, or else which models fit.
    """
    word = system.shell_word(name)
    try:
        if (found := _present_model(client, name, socket_path)) is not None:
            return found
    except NoNodeError as error:
        if is_in_mesh():  # its model is not to be replaced
            raise
        raise NoNodeError(str(error).replace("`meshmoe join`", f"`meshmoe join --model {word}`")) from None
    from meshmoe.cli.starting.model_offers import offer_download  # these are too slow to import for every prompt
    from meshmoe.library.choosing import what_fits

    status = None
    if socket_path is not None:
        status = msgspec.json.decode(client.get("/mesh/status"), type=NodeStatus)
    if os.path.lexists(at_home(name)):
        raise ConfigError(
            f"{name} is a path, not a model's name: serve it with `meshmoe model use {word}`. {otherwise}"
        )
    model = recommended_model(name)
    wanted = name_to_pull(name)
    where = "" if socket_path else " on a node's machine"
    is_asking = status is not None and can_ask()
    if wanted is None or (wanted.is_in_library and not is_asking):
        pull = "" if wanted is None else f" If Ollama's library has it, `meshmoe pull {word}`{where} downloads it."
        fitting = "" if status is None else f" or a recommended model; {what_fits(status)}"
        raise ConfigError(
            f"No model is named {name[:NAME_CHARS_MAX]!r}.{pull} Give one from `meshmoe list`, OWNER/NAME on Hugging "
            f"Face{fitting}. {otherwise}"
        )
    if status is None or socket_path is None or not is_asking:
        size = "" if model is None else f" ({model.download})"
        prompt = f". {otherwise}" if model is None else ""
        raise ConfigError(f"{name} is not downloaded: get it{size} with `meshmoe pull {word}`{where}{prompt}")
    with advising(otherwise):
        shared = offer_download(name, status, socket_path)
    return shared or _present_model(client, str(wanted), socket_path) or str(wanted)


def _present_model(client: Client, name: str, socket_path: Path | None) -> str | None:
    """Return the API's name for a model that needs no download, or None. Raises as `place_model` and `chosen_model`."""
    listed = None if is_model_path(name) else available_name(client, name)
    if socket_path is None:
        return listed
    if listed is not None:
        return placed(client, listed)
    is_other_path = os.path.lexists(at_home(name)) and not is_model_path(name)
    if not is_other_path and (path := files_of(name)) is not None:
        return place_model(socket_path, path) or chosen_model(client, name)
    return chosen_model(client, name)


def placed(client: Client, name: str) -> str:
    """Return the name to request a listed model by, after `place_model`. A script's request is like any client's."""
    if not isinstance(client, NodeClient) or is_default(name) or not can_ask():
        return name
    return place_model(client.socket_path, name) or name


@contextmanager
def advising(otherwise: str) -> Iterator[None]:
    """Add advice to the error for a name that no hub knows, as the user may not have meant a model."""
    try:
        yield
    except UnknownModelError as error:
        raise ConfigError(f"{error}. {otherwise}") from None


def chosen_model(client: Client, prompt: str) -> str | None:
    """Return the model's name if the prompt names an available model, as in ``ollama run NAME``, and otherwise None.

    Raises:
        ConfigError: The model is on this machine, but the node does not offer it.
    """
    if not may_be_name(prompt):
        return None
    if (name := available_name(client, prompt)) is not None:
        return placed(client, name)
    if find_named(prompt) is not None:
        raise ConfigError(f"the mesh does not serve {prompt}: switch to it with `meshmoe model use {prompt}`")
    return None


def introduce(about: dict[str, Any]) -> None:
    """Name the model of an interactive chat. Raises `ConfigError` if it generates no text."""
    details = about.get("meshmoe", {"chat_template": True})
    if details.get("kind", "generate") != "generate":
        raise ConfigError(f"{about['id']} is an embedding or reranking model, and cannot chat: use it through the API")
    hint(f"Chatting with {about['id']}.")
    if about["id"] == bundled_model_dir().name or not details.keys() & {"chat_template", "kind"}:
        hint_at_base_model(about["id"])


def hint_at_base_model(name: str) -> None:
    """Say that a model without a chat template will not answer questions."""
    better = better_model(name)
    hint(f"{name} was trained to continue text, not to answer{f'; {better}' if better else '.'}")
