"""Looks models up in Ollama's registry. `meshmoe.library.hub.download` then fetches them like those of any hub.

The registry speaks the read-only part of the OCI distribution protocol. ``/v2/NAMESPACE/MODEL/manifests/TAG`` lists a
model's layers with their sizes and digests, and ``/v2/NAMESPACE/MODEL/blobs/DIGEST`` redirects to a layer's content.
Public models need no account. ``$MESHMOE_OLLAMA_REGISTRY`` selects a mirror, or is ``off``.

A download's commit is the start of its manifest's SHA-256, whose first twelve digits ``ollama list`` shows as the ID.
"""

from __future__ import annotations

import hashlib
import os
from typing import Annotated

import httpx2
import msgspec
from huggingface_hub import get_session
from msgspec import Meta

from meshmoe.core.errors import CheckpointError, ConfigError, UnknownModelError
from meshmoe.core.nesting import parse_json
from meshmoe.library.hub.client import RevisionGoneError
from meshmoe.library.hub.remote import HubFile, HubModel
from meshmoe.model.files.names import LIBRARY_HOST, HubName, library_file_name, short_name_of
from meshmoe.model.files.ollama import (
    COMMIT_CHARS,
    MODELFILE_LAYERS,
    REGISTRY_VARIABLE,
    SMALL_BYTES_MAX,
    is_registry_off,
    runner_rank,
)

_DEFAULT_URL = "https://registry.ollama.ai"
MANIFEST_TYPE = "application/vnd.docker.distribution.manifest.v2+json"

type _Digest = Annotated[str, Meta(pattern=r"\Asha256:[0-9a-f]{64}\Z")]


class _Layer(msgspec.Struct, rename="camel"):
    media_type: str
    digest: _Digest
    size: Annotated[int, Meta(ge=0, lt=1 << 50)]

    @property
    def kind(self) -> str:
        return self.media_type.rpartition(".")[2]


class _Variant(msgspec.Struct):
    digest: _Digest
    runner: str = ""


class _Manifest(msgspec.Struct):
    layers: list[_Layer] | None = None
    config: _Layer | None = None
    manifests: list[_Variant] | None = None


def look_up_in_registry(name: HubName) -> HubModel:
    """Determine the files of a model whose name `is_in_library`. Call `use_patient_client` first.

    Raises:
        UnknownModelError: The registry has no such model.
        CheckpointError: The model is not one GGUF file, the registry has moved on from the name's revision, or its
            answer is not a manifest.
        ConfigError: The mirror's address is not a URL.
        httpx2.HTTPError: The registry cannot be reached.
    """
    base = repository_url(name)
    shown = short_name_of(name)
    content = _get(f"{base}/manifests/{name.tag or 'latest'}", shown)
    commit = hashlib.sha256(content).hexdigest()[:COMMIT_CHARS]
    if not commit.startswith(name.revision):
        raise RevisionGoneError(f"Ollama's library has only the current revision of {shown}: omit @{name.revision}")
    manifest = _decode(content, shown)
    if manifest.manifests:
        variant = min(manifest.manifests, key=lambda one: runner_rank(one.runner))
        content = _get(f"{base}/blobs/{variant.digest}", shown)
        if variant.digest != f"sha256:{hashlib.sha256(content).hexdigest()}":
            raise CheckpointError(f"the manifest of {shown} arrived damaged: try again")
        manifest = _decode(content, shown)
    _require_gguf(manifest, shown)
    return _model_of(name, commit, manifest, base)


def look_up_blob(name: HubName, digest: str) -> HubModel:
    """Describe only the weights of a model, by their SHA-256. Raises as `look_up_in_registry`."""
    url = f"{repository_url(name)}/blobs/sha256:{digest}"
    with get_session().stream("GET", url, headers={"Range": "bytes=0-0", "Accept-Encoding": "identity"}) as answer:
        if answer.status_code == httpx2.codes.NOT_FOUND:
            raise UnknownModelError(f"Ollama's library no longer has the weights of {short_name_of(name)}")
        answer.raise_for_status()
        size = answer.headers.get("Content-Range", "").rpartition("/")[2]
    if not size.isdecimal():
        raise CheckpointError(f"{_registry_url()} sends whole files only, no parts: use `meshmoe pull NAME`")
    file = HubFile(library_file_name(name, "model"), int(size), digest, url=url)
    return HubModel(name.repository, name.revision, (file,), skipped_bytes=0, tag=name.tag)


def repository_url(name: HubName) -> str:
    """Return the URL below which the registry has a model's manifests and blobs. Raises `ConfigError`."""
    path = name.repository.removeprefix(f"{LIBRARY_HOST}/")
    return f"{_registry_url()}/v2/{path if '/' in path else f'library/{path}'}"


def _registry_url() -> str:
    if is_registry_off():
        raise ConfigError(f"${REGISTRY_VARIABLE} is off: unset it to download from Ollama's library")
    url = os.environ.get(REGISTRY_VARIABLE, "").strip().rstrip("/") or _DEFAULT_URL
    try:
        is_valid = url.startswith(("http://", "https://")) and bool(httpx2.URL(url).host)
    except httpx2.InvalidURL:
        is_valid = False
    if not is_valid:
        raise ConfigError(f"${REGISTRY_VARIABLE}: {url!r} is not a URL: write it like {_DEFAULT_URL}")
    return url


def _get(url: str, shown: str) -> bytes:
    """Download a manifest. Raises as `look_up_in_registry`."""
    with get_session().stream("GET", url, headers={"Accept": MANIFEST_TYPE}) as answer:
        if answer.status_code == httpx2.codes.NOT_FOUND:
            raise UnknownModelError(
                f"Ollama's library has no model {shown!r}: see its names and tags at https://ollama.com/library, or "
                "give OWNER/NAME on Hugging Face"
            )
        if answer.status_code in (401, 403, 412):
            raise CheckpointError(
                f"Ollama's registry, or a proxy, refuses {shown} ({answer.status_code} {answer.reason_phrase}): "
                "download it with Ollama, whose files meshmoe uses, or give OWNER/NAME on Hugging Face"
            )
        answer.raise_for_status()
        content = b""
        for chunk in answer.iter_bytes():
            content += chunk
            if len(content) > SMALL_BYTES_MAX:  # only models with a layer for each tensor have such manifests
                raise _not_gguf(shown, "has a layer for each tensor")
        return content


def _decode(content: bytes, shown: str) -> _Manifest:
    try:
        manifest = parse_json(content, _Manifest)
    except (msgspec.MsgspecError, UnicodeError) as error:
        raise _no_manifest(shown, error) from None
    if manifest == _Manifest():  # a proxy's own JSON
        raise _no_manifest(shown, "it lists nothing")
    return manifest


def _no_manifest(shown: str, why: object) -> CheckpointError:
    return CheckpointError(
        f"{_registry_url()} sent no valid manifest for {shown} ({why}): check your proxy, or try again later"
    )


def _require_gguf(manifest: _Manifest, shown: str) -> None:
    layers = manifest.layers or []
    kinds = [layer.kind for layer in layers]
    if "tensor" in kinds:
        raise _not_gguf(shown, "is for Ollama's MLX engine")
    if "adapter" in kinds:
        raise _not_gguf(shown, "needs an adapter")
    if "model" not in kinds:
        raise _not_gguf(shown, "has no weights, as it runs in Ollama's cloud")
    if kinds.count("model") > 1:
        raise _not_gguf(shown, "has several files of weights")
    small = [*(layer for layer in layers if layer.kind in MODELFILE_LAYERS), *filter(None, [manifest.config])]
    if any(layer.size > SMALL_BYTES_MAX for layer in small):
        raise _not_gguf(shown, f"has a template or a prompt of more than {SMALL_BYTES_MAX >> 20} MiB")


def _not_gguf(shown: str, why: str) -> CheckpointError:
    return CheckpointError(f"{shown} {why}, which is not supported: choose another tag, or OWNER/NAME on Hugging Face")


def _model_of(name: HubName, commit: str, manifest: _Manifest, base: str) -> HubModel:
    by_kind = {layer.kind: layer for layer in manifest.layers or ()}
    if manifest.config is not None:
        by_kind["config"] = manifest.config

    def file(kind: str) -> HubFile:
        layer = by_kind[kind]
        file_name = library_file_name(name, kind)
        return HubFile(file_name, layer.size, layer.digest.removeprefix("sha256:"), url=f"{base}/blobs/{layer.digest}")

    kinds = [kind for kind in (*MODELFILE_LAYERS, "config", "license") if kind in by_kind and by_kind[kind].size]
    return HubModel(
        name.repository,
        commit,
        (file("model"),),
        skipped_bytes=0,
        tag=name.tag,
        mmproj=file("projector") if "projector" in by_kind else None,
        extras=tuple(map(file, kinds)),
    )
