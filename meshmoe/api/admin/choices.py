"""``GET /mesh/models``: the models that the mesh could serve, for the web page to choose from.

The list is quick. Each model's fit and speed are a request of their own, because they need its headers and a planning
pass. Nothing here contacts a hub.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec
import trio
from starlette.requests import Request

from meshmoe.api.errors import JsonResponse
from meshmoe.api.models import registry_of
from meshmoe.api.pulling import may_change_models
from meshmoe.core.errors import MeshmoeError, RequestError
from meshmoe.core.system import system
from meshmoe.library.choosing import ModelOutline, outline_of, predicted_tokens_per_s, read_outline
from meshmoe.library.inventory import ModelRow, list_models
from meshmoe.library.matching import NAME_CHARS_MAX, Copy, Match, Names, is_among, resolve
from meshmoe.library.mesh_fit import machine_fit, offers_of, running_fit, shared_options
from meshmoe.library.places import list_copies
from meshmoe.library.recommended import RECOMMENDED, RecommendedModel, recommended_as, recommended_model
from meshmoe.model.files.names import USUAL
from meshmoe.model.store.partial import open_model
from meshmoe.node.local.catalog import has_files
from meshmoe.node.local.download import pullable_name
from meshmoe.status.schema import NodeStatus

_OUTLINES_MAX = 256
_NAMED_MAX = 16

_UNLISTED = ("bundled", "packed", "leftover")

_OURS = ("fetched", "created", "peers")
"""The places from which ``/api/delete`` deletes."""


class ModelChoice(ModelRow, kw_only=True):
    """A row of the ``catalog`` of ``GET /mesh/models``, with all that the page needs to offer its actions.

    The ``place`` of a missing model is ``recommended``, or ``named`` if only the request's query names it.

    Attributes:
        description: Empty unless it is recommended.
        command: The command that resumes its download, or switches the mesh to it.
        asked_as: Those of the query's ``name`` values that mean it, as ``/api/pull`` reads them.
        can_be_deleted: Whether it is in one of meshmoe's own places, from which ``/api/delete`` deletes.
        can_be_shared: Whether this machine has all that ``POST /mesh/model`` needs, and it is not shared yet.
        has_estimate: Whether ``GET /mesh/models/NAME`` describes it.
        is_switch_target: Whether the status's ``switch`` is to this model.
    """

    description: str = ""
    command: str = ""
    asked_as: list[str] = msgspec.field(default_factory=list)
    can_be_deleted: bool = False
    can_be_shared: bool = False
    has_estimate: bool = False
    is_switch_target: bool = False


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


class ModelChoices:
    """Lists the models on a node's machine, and caches what their headers say."""

    def __init__(self) -> None:
        self._outlines: dict[tuple[Copy, tuple[str, str]], ModelOutline] = {}
        self._scanning = trio.CapacityLimiter(1)
        self._estimating = trio.CapacityLimiter(1)

    async def listed(self, request: Request, status: NodeStatus) -> list[ModelRow]:
        """List all models, as ``meshmoe list`` does."""
        downloading = list(request.app.state.downloads.values())
        return await trio.to_thread.run_sync(
            lambda: list_models(status, list_copies(), downloading), limiter=self._scanning, abandon_on_cancel=True
        )

    async def estimate(self, request: Request, model: Copy | RecommendedModel, status: NodeStatus) -> ModelEstimate:
        """Estimate how a model would do on the mesh. Raises `MeshmoeError` if it is damaged or not supported."""

        def work() -> ModelEstimate:
            if isinstance(model, RecommendedModel):
                return _estimate(outline_of(model), status, is_on_hub=True)
            key = model, shared_options(status)
            if key not in self._outlines:
                if len(self._outlines) >= _OUTLINES_MAX:
                    self._outlines.clear()
                source = open_model(model.path, request.app.state.service.settings.cache_dir)
                self._outlines[key] = read_outline(source, *key[1])
            return _estimate(self._outlines[key], status)

        return await trio.to_thread.run_sync(work, limiter=self._estimating, abandon_on_cancel=True)


def _estimate(outline: ModelOutline, status: NodeStatus, *, is_on_hub: bool = False) -> ModelEstimate:
    fit = running_fit(status, outline.needs, is_on_hub=is_on_hub)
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
    """Answer ``GET /mesh/models?name=``. ``may_change`` says whether this client may download and share models."""
    choices: ModelChoices = request.app.state.choices
    shareable = await registry_of(request).shareable()
    status: NodeStatus = request.app.state.service.status()
    listed = await choices.listed(request, status)
    rows = [_choice(row, shareable) for row in listed if row.is_offered or row.place not in _UNLISTED]
    if status.switch is not None and (target := _resolved(status.switch.model, rows)) is not None:
        target.is_switch_target = True
    for model in RECOMMENDED:
        if not any(_is_recommended(model, row) for row in rows):
            size_bytes = round(1e9 * model.download_gb)
            rows.append(_choice(ModelRow(model.name, model.hub_name, "recommended", "", size_bytes, state="missing")))
    for name in request.query_params.getlist("name")[:_NAMED_MAX]:
        on_hub = str(pullable_name(name) or name[:NAME_CHARS_MAX])
        if (row := _resolved(on_hub, rows)) is None:
            row = _choice(ModelRow(name[:NAME_CHARS_MAX], on_hub, "named", "", 0, state="missing"))
            rows.append(row)
        row.asked_as.append(name)
    return JsonResponse({"catalog": rows, "may_change": may_change_models(request)})


def _choice(row: ModelRow, shareable: Names | None = None) -> ModelChoice:
    model = next((one for one in RECOMMENDED if _is_recommended(one, row)), None)
    if model is not None and row.is_interrupted:  # A download stores its short name only when it is complete.
        row = msgspec.structs.replace(row, name=model.name)
    files = None if shareable is None else shareable.owner(row.full_name)
    is_here = files is not None and has_files(files) and row.shared is None and not row.is_interrupted
    is_open = row.shared is not None and row.shared.is_current and row.state in ("loaded", "asleep")
    return ModelChoice(
        **msgspec.structs.asdict(row),
        description="" if model is None else model.description,
        command=row.resume_command if row.is_interrupted else f"meshmoe model use {system.shell_word(row.name)}",
        can_be_deleted=row.place in _OURS and row.state != "downloading",
        can_be_shared=is_here and row.place != "created",  # the mesh would get only its weights
        has_estimate=is_here or row.place == "recommended" or is_open,
    )


def _is_recommended(model: RecommendedModel, row: ModelRow) -> bool:
    return any(is_among(name, row.names) for name in (model.name, model.hub_name, f"{model.hub_name}:{USUAL[0]}"))


def _resolved(name: str, rows: list[ModelChoice]) -> ModelChoice | None:
    """`resolve` a name among some rows. A missing model has only its full names."""
    by_name = {one: row for row in reversed(rows) for one in row.names}
    copies = [Copy("served", one, is_exact=row.state == "missing") for one, row in by_name.items()]
    with suppress(RequestError):  # it fits several
        if (found := resolve(name, copies, Match.NO_TAG)) is not None:
            return by_name[found.name]
    return None


async def one_choice(request: Request) -> JsonResponse:
    """Answer ``GET /mesh/models/NAME`` with a `ModelEstimate`."""
    name = request.path_params["name"]
    choices: ModelChoices = request.app.state.choices
    status: NodeStatus = request.app.state.feed.status()
    if status.model is not None and name == status.model.name:
        return JsonResponse(_of_served(status, status.model.context_tokens or status.model.model_context_tokens))
    model = await _named(request, name)
    try:
        return JsonResponse(await choices.estimate(request, model, status))
    except (MeshmoeError, OSError):
        async with registry_of(request).changing:  # A deletion may have taken its files, and then it is not found.
            await _named(request, name)
        raise


async def _named(request: Request, name: str) -> Copy | RecommendedModel:
    """Find a model on this machine, or else a recommended one. Raises `RequestError` if there is none."""
    found = resolve(name, await registry_of(request).shareable(), Match.FULL, among=has_files)
    model = found or recommended_model(name) or recommended_as(name)
    if model is None:
        what = f"the model {name[:NAME_CHARS_MAX]!r} is neither on this machine nor recommended"
        raise RequestError(what, code="model_not_found", http_status=404)
    return model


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
