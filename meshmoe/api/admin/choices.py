"""``GET /mesh/models``: the models that the mesh could serve, for the web page to choose from.

The list is quick. Each model's fit and speed are a request of their own, because they need its headers and a planning
pass. Nothing here contacts a hub.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec
import trio
from starlette.requests import Request

from meshmoe.api.errors import JsonResponse
from meshmoe.api.models import registry_of, status_for_listing
from meshmoe.api.pulling import may_change_models
from meshmoe.core.errors import RequestError
from meshmoe.core.system import system
from meshmoe.library.choosing import ModelOutline, outline_of, predicted_tokens_per_s, read_outline
from meshmoe.library.inventory import StoredModel, stored_models
from meshmoe.library.listing import ModelRow, list_models
from meshmoe.library.matching import NAME_CHARS_MAX, is_among
from meshmoe.library.mesh_fit import machine_fit, offers_of, running_fit, shared_options
from meshmoe.library.recommended import RECOMMENDED, RecommendedModel, recommended_as
from meshmoe.model.files.local import weight_files
from meshmoe.model.files.names import USUAL
from meshmoe.model.store.partial import open_model
from meshmoe.node.local.catalog import Catalog
from meshmoe.node.local.usage import read_usage
from meshmoe.status.schema import ModelStatus, NodeStatus

_OUTLINES_MAX = 256

_OURS = ("fetched", "created", "peers")
"""The places from which ``/api/delete`` deletes."""

type _State = Literal["served", "downloaded", "interrupted", "copied", "missing"]


class ModelChoice(msgspec.Struct, kw_only=True):
    """A model in ``GET /mesh/models``.

    Attributes:
        name: The name for ``/api/pull``, ``POST /mesh/model`` and ``GET /mesh/models/NAME``.
        state: ``served`` by the mesh, ``downloaded`` to this machine, ``interrupted`` while it was being downloaded,
            ``copied`` in part from the mesh when that shared it, or ``missing`` and recommended.
        size_bytes: The size of its weights, or of the download.
        disk_bytes: What it takes on this machine's disk, with its packed copy; 0 if that is not known.
        command: The command that switches the mesh to it.
        shared_as: Its name among the status's ``shared_models``, if it is downloaded and waits for its turn.
        short_name, description: Empty unless it is recommended.
        can_be_deleted: Whether it is one of meshmoe's own downloads, which ``/api/delete`` deletes.
    """

    name: str
    state: _State
    size_bytes: int
    command: str
    disk_bytes: int = 0
    shared_as: str = ""
    short_name: str = ""
    description: str = ""
    can_be_deleted: bool = False


class OtherModel(msgspec.Struct, kw_only=True):
    """An embedding or reranking model on this machine, in the list ``others``. The fields are as in `ModelChoice`."""

    name: str
    kind: str
    size_bytes: int
    short_name: str
    can_be_deleted: bool
    disk_bytes: int = 0


class ModelEstimate(msgspec.Struct, kw_only=True):
    """The response of ``GET /mesh/models/NAME``.

    Attributes:
        fits: Whether the running nodes can hold it in memory. None if one of them does not report its memory.
        fits_here: Whether this machine could run it by itself, although the nodes' ``--capacity`` prevents sharing it.
        verdict: That in words, with the memory that is missing.
        context_tokens: The context that it has or would get, or else its own limit.
        is_context_known: Whether that takes the nodes' memory into account.
        tokens_per_s: The decode speed of one request: as measured if the mesh has served some, and otherwise predicted.
            None if it does not fit, or if this node has not measured its speed yet.
    """

    fits: bool | None
    verdict: str
    context_tokens: int
    fits_here: bool = False
    is_context_known: bool = False
    tokens_per_s: float | None = None


class _Files(msgspec.Struct, frozen=True):
    """A model on this machine. ``stamp`` changes when its files do."""

    path: Path
    size_bytes: int
    stamp: str
    is_download: bool = False
    kind: str = "generate"
    short_name: str = ""


class ModelChoices:
    """Finds the models on a node's machine, and caches what their headers say."""

    def __init__(self) -> None:
        self._catalog: Catalog | None = None
        self._outlines: dict[tuple[_Files, tuple[str, str]], ModelOutline] = {}
        self._scanning = trio.CapacityLimiter(1)
        self._estimating = trio.CapacityLimiter(1)

    async def on_disk(self, request: Request) -> dict[str, _Files]:
        """Return the models that generate text, by name: the node's local models, and the mesh's earlier ones."""
        return {name: one for name, one in (await self.all_on_disk(request)).items() if one.kind == "generate"}

    async def all_on_disk(self, request: Request) -> dict[str, _Files]:
        """Like `on_disk`, but with the models of all kinds."""
        registry = registry_of(request)
        if registry.host is None:
            return {}
        # The registry's own catalog is empty with --local-memory off, which does not prevent a switch.
        self._catalog = self._catalog or Catalog.of_node(registry.host.settings)
        catalog = self._catalog
        state_dir = registry.host.settings.state_dir
        history = request.app.state.service.switcher.history

        def scan() -> dict[str, _Files]:
            catalog.added = [Path(path) for path in read_usage(state_dir).paths]
            found = {
                entry.name: _Files(
                    entry.path,
                    entry.weights.size_bytes,
                    entry.stamp,
                    entry.place in _OURS,
                    entry.kind,
                    entry.short_name,
                )
                for entry in catalog.scan().values()
            }
            for known in reversed(history.models):
                path = Path(known.path)
                if known.has_files() and not any(one.path in (path, path.parent) for one in found.values()):
                    with suppress(OSError):
                        size_bytes = sum(file.stat().st_size for file in weight_files(path))
                        found.setdefault(known.ref.name, _Files(path, size_bytes, known.ref.digest))
            return found

        return await trio.to_thread.run_sync(scan, limiter=self._scanning, abandon_on_cancel=True)

    async def stored(self, request: Request) -> list[StoredModel]:
        """List all that this machine has of models, as ``meshmoe list`` does."""
        if registry_of(request).host is None:
            return []
        return await trio.to_thread.run_sync(stored_models, limiter=self._scanning, abandon_on_cancel=True)

    async def estimate(self, request: Request, model: _Files | RecommendedModel, status: NodeStatus) -> ModelEstimate:
        """Estimate how a model would do on the mesh. Raises `MeshmoeError` if it is damaged or not supported."""

        def work() -> ModelEstimate:
            if isinstance(model, RecommendedModel):
                return _estimate(outline_of(model), status)
            key = model, shared_options(status)
            if key not in self._outlines:
                if len(self._outlines) >= _OUTLINES_MAX:
                    self._outlines.clear()
                source = open_model(model.path, request.app.state.service.settings.cache_dir)
                self._outlines[key] = read_outline(source, *key[1])
            return _estimate(self._outlines[key], status)

        return await trio.to_thread.run_sync(work, limiter=self._estimating, abandon_on_cancel=True)


def _estimate(outline: ModelOutline, status: NodeStatus) -> ModelEstimate:
    fit = running_fit(status, outline.needs)
    if fit is None:
        return ModelEstimate(
            fits=None, verdict="not all nodes have reported their memory", context_tokens=outline.context_tokens
        )
    if not fit.fits:
        own = msgspec.structs.replace(offers_of(status)[0][1], capacity_bytes=None, capacity_share=None)
        fits_here = machine_fit(outline.needs, own).fits
        return ModelEstimate(fits=False, fits_here=fits_here, verdict=str(fit), context_tokens=outline.context_tokens)
    return ModelEstimate(
        fits=True,
        verdict=str(fit),
        context_tokens=fit.context_tokens or outline.context_tokens,
        is_context_known=fit.context_tokens > 0,
        tokens_per_s=predicted_tokens_per_s(status, outline),
    )


async def list_choices(request: Request) -> JsonResponse:
    """Answer ``GET /mesh/models``. ``may_change`` says whether this client may download models and switch to them."""
    served = request.app.state.feed.status().model
    mesh_names = _mesh_names(request)
    models = []
    if served is not None:
        recommended = next((model for model in RECOMMENDED if is_among(model.hub_name, mesh_names)), None)
        models.append(_choice(served.name, "served", served.trunk_bytes + served.expert_bytes_total, recommended))
    everything = await request.app.state.choices.all_on_disk(request)
    on_disk = {name: files for name, files in everything.items() if files.kind == "generate"}
    others = [_other(name, files) for name, files in sorted(everything.items()) if name not in on_disk]
    # After an update, the mesh serves NAME@COMMIT, and NAME is the new revision.
    updated = {name.partition("@")[0] for name in on_disk if "@" in name and is_among(name, mesh_names)}
    for name, files in sorted(on_disk.items()):
        if name in updated or not is_among(name, mesh_names):
            choice = _choice(name, "downloaded", files.size_bytes, recommended_as(name))
            choice.short_name = files.short_name or choice.short_name
            choice.can_be_deleted = files.is_download
            choice.shared_as = _shared_name(request, files)
            if name in updated:
                choice.description = "Newer than the revision in use"
            models.append(choice)
    stored = await request.app.state.choices.stored(request)
    entries: list[ModelChoice | OtherModel] = [*models, *others]
    for listed in entries:
        listed.disk_bytes = _disk_bytes_of(listed.name, everything.get(listed.name), served, stored)
    leftovers = _leftovers(stored, [*mesh_names, *everything])
    models += leftovers
    models += [
        _choice(model.hub_name, "missing", round(1e9 * model.download_gb), model)
        for model in RECOMMENDED
        if not any(
            is_among(name, [*mesh_names, *on_disk, *(one.name for one in leftovers)])
            for name in (model.name, model.hub_name, f"{model.hub_name}:{USUAL[0]}")
        )
    ]
    catalog = await _catalog(request, stored)
    return JsonResponse(
        {"catalog": catalog, "models": models, "others": others, "may_change": may_change_models(request)}
    )


async def _catalog(request: Request, stored: list[StoredModel]) -> list[dict[str, object]]:
    """List every `ModelRow`, and then the recommended models that are missing, with what the page may do with each."""
    rows = list_models(await status_for_listing(request), stored, request.app.state.downloads.values())
    rows = [row for row in rows if row.is_offered or row.place not in ("bundled", "packed")]
    names = [_names_of(row) for row in rows]
    for model in RECOMMENDED:
        if not any(_is_recommended(model, own) for own in names):
            size_bytes = round(1e9 * model.download_gb)
            rows.append(ModelRow(model.name, model.hub_name, "", "", size_bytes, kind="generate", state="missing"))
    return [msgspec.structs.asdict(row) | _actions(row) for row in rows]


def _names_of(row: ModelRow) -> list[str]:
    return [row.name, row.full_name, *(row.shared.aliases if row.shared is not None else ())]


def _is_recommended(model: RecommendedModel, names: list[str]) -> bool:
    return any(is_among(name, names) for name in (model.name, model.hub_name, f"{model.hub_name}:{USUAL[0]}"))


def _actions(row: ModelRow) -> dict[str, object]:
    model = next((one for one in RECOMMENDED if _is_recommended(one, _names_of(row))), None)
    verb = "pull" if row.is_interrupted else "model use"
    return {
        "description": "" if model is None else model.description,
        "command": f"meshmoe {verb} {system.shell_word(row.name)}",
        "can_be_deleted": row.place in _OURS and row.state != "downloading",
    }


def _shared_name(request: Request, files: _Files) -> str:
    """Return the name under which the mesh shares some files, or an empty string."""
    for shared in request.app.state.feed.status().shared_models:
        known = request.app.state.service.switcher.history.of_digest(shared.digest)
        if known is not None and files.path in (Path(known.path), Path(known.path).parent):
            return str(shared.name)
    return ""


def _disk_bytes_of(name: str, files: _Files | None, served: ModelStatus | None, stored: list[StoredModel]) -> int:
    """Return the disk space of a listed model, which has ``files`` unless it is the ``served`` one."""
    path = served.path if served is not None and name == served.name else str(files.path) if files else None
    own = [one for one in stored if one.path == path] or [one for one in stored if one.full_name == name]
    return own[0].size_bytes + own[0].packed_bytes if own else 0


def _leftovers(stored: list[StoredModel], listed: list[str]) -> list[ModelChoice]:
    """List what takes disk space and cannot be run here: interrupted downloads, and weights that peers have sent."""
    found = []
    for one in stored:
        if (one.is_interrupted or one.place == "peers") and not is_among(one.full_name, listed):
            state: _State = "interrupted" if one.is_interrupted else "copied"
            choice = _choice(one.full_name, state, one.size_bytes, recommended_as(one.full_name))
            choice.command = f"meshmoe {'pull' if one.is_interrupted else 'rm'} {system.shell_word(one.name)}"
            choice.disk_bytes = one.size_bytes + one.packed_bytes
            choice.can_be_deleted = True
            found.append(choice)
    return found


def _other(name: str, files: _Files) -> OtherModel:
    return OtherModel(
        name=name,
        kind=files.kind,
        size_bytes=files.size_bytes,
        short_name=files.short_name,
        can_be_deleted=files.is_download,
    )


def _mesh_names(request: Request) -> list[str]:
    registry = registry_of(request)
    return [registry.mesh.model_name] if registry.host is None else registry.mesh_names()


def _choice(name: str, state: _State, size_bytes: int, model: RecommendedModel | None) -> ModelChoice:
    command = f"meshmoe model use {system.shell_word(name if model is None else model.name)}"
    choice = ModelChoice(name=name, state=state, size_bytes=size_bytes, command=command)
    if model is None:
        return choice
    return msgspec.structs.replace(choice, short_name=model.name, description=model.description)


async def one_choice(request: Request) -> JsonResponse:
    """Answer ``GET /mesh/models/NAME`` with a `ModelEstimate`."""
    name = request.path_params["name"]
    choices: ModelChoices = request.app.state.choices
    status: NodeStatus = request.app.state.feed.status()
    if status.model is not None and name == status.model.name:
        return JsonResponse(_of_served(status, status.model.context_tokens))
    on_disk = await choices.on_disk(request)
    model = on_disk.get(name) or next((one for one in RECOMMENDED if name in (one.name, one.hub_name)), None)
    if model is None:
        what = f"the model {name[:NAME_CHARS_MAX]!r} is neither on this machine nor recommended"
        raise RequestError(what, code="model_not_found", http_status=404)
    return JsonResponse(await choices.estimate(request, model, status))


def _of_served(status: NodeStatus, context_tokens: int) -> ModelEstimate:
    """Describe the mesh's model by what the status reports, which is better than any estimate."""
    coverage = status.coverage
    fits = coverage is None or not (coverage.missing_bytes or coverage.paged_bytes)
    expected_ms = status.placement.expected_ms if status.placement is not None else None
    return ModelEstimate(
        fits=fits,
        verdict="fits" if fits else "does not fit in memory",
        context_tokens=context_tokens,
        is_context_known=True,
        tokens_per_s=status.serving.decode_tokens_per_s or (1e3 / expected_ms if expected_ms else None),
    )
