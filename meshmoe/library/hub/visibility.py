"""Decides whether anybody may download a model, in which case any member of a mesh may copy it too.

A download records what the hub said about it. For other copies, the hub is asked without a token. A model counts as
private unless one of these shows otherwise, so that includes whatever a user has created in Ollama.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import httpx2
import msgspec
from huggingface_hub import constants

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import write_whole
from meshmoe.core.nesting import parse_json
from meshmoe.core.system import system
from meshmoe.library.hub.registry import MANIFEST_TYPE, repository_url
from meshmoe.library.offers import OwnOffer
from meshmoe.model.files.local import PUBLIC_FILE
from meshmoe.model.files.names import HubName, parse_hub_name

_TIMEOUT_S = 10.0


class _Repository(msgspec.Struct):
    id: str
    private: bool | None = None
    gated: bool | str | None = None


def note_visibility(directory: Path, repository: str, *, is_public: bool) -> None:
    """Record whether the repository of a download is public. Raises `MeshmoeError`."""
    if is_public:
        write_whole(directory / PUBLIC_FILE, repository.encode())
    else:
        system.remove(directory / PUBLIC_FILE)


def is_public(own: OwnOffer) -> bool:
    """Return whether a model on this machine is known to be neither private nor gated. It may wait for the hub."""
    name = parse_hub_name(own.offer.origin)
    if name is None:
        return False
    weights = max(own.offer.files, key=lambda file: file.size_bytes)
    with suppress(OSError):
        if own.paths[weights.name].with_name(PUBLIC_FILE).read_bytes() == name.repository.encode():
            return True
    with suppress(MeshmoeError, httpx2.HTTPError, httpx2.InvalidURL, msgspec.MsgspecError, UnicodeError):
        return _registry_has(name, weights.digest) if name.is_in_library else _is_public_on_hub(name)
    return False


def _registry_has(name: HubName, digest: str) -> bool:
    """Return whether Ollama's registry publishes these weights under a name, and not just others."""
    base = repository_url(name)
    if digest.encode() in _get(f"{base}/manifests/{name.tag or 'latest'}", MANIFEST_TYPE):
        return True
    # The tag may have been updated, or may list several variants.
    return not httpx2.head(f"{base}/blobs/sha256:{digest}", timeout=_TIMEOUT_S, follow_redirects=True).is_error


def _is_public_on_hub(name: HubName) -> bool:
    if constants.HF_HUB_OFFLINE:
        return False
    found = parse_json(_get(f"{constants.ENDPOINT}/api/models/{name.repository}", "application/json"), _Repository)
    return not (found.private or found.gated)


def _get(url: str, media_type: str) -> bytes:
    answer = httpx2.get(url, headers={"Accept": media_type}, timeout=_TIMEOUT_S, follow_redirects=True)
    return answer.raise_for_status().content
