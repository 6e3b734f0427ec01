"""Drafts a request's tokens one at a time, each from the source that promises the most.

A draft token is worth the probability that it and all drafts before it are right. It costs the time to draft it, and
one more row in a step. A draft ends where a token costs more than it is worth, so it is long in predictable text and
short elsewhere. A model's confidence in its own token tells the two apart.

A GPU drafts all of its tokens in one call, so their number follows from the acceptance rate alone. The confidences then
decide how many of them are verified.

Every proposal is later compared with the generated token, even if no step verified it. So the acceptance rates stay
current for kinds of tokens that are not worth a row at present.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from time import perf_counter
from typing import NamedTuple

from torch import Tensor

from meshmoe.core.errors import MeshmoeError
from meshmoe.engine.backends.base import Backend
from meshmoe.engine.backends.native.drafters.assistant import AssistantSequence
from meshmoe.engine.kvcache.blocks import KvSequence
from meshmoe.engine.remote_interface import Drafted, DraftRequest, Pipeline
from meshmoe.engine.runtime.job import Job
from meshmoe.engine.sampling.sampler import Sampler
from meshmoe.engine.speculative import (
    CONTEXTS,
    DRAFT_MODEL,
    MTP,
    MTP_DEPTH_MAX,
    DraftLengths,
    DraftMode,
    DraftSequence,
    PromptLookup,
)

MODEL_REQUESTS_MAX = 3
"""With more running requests than this, ``auto`` uses only prompt lookup. Batching then gains more than a model's
drafts, whose time would also delay the requests that are not in the step."""

_HIT_TOKENS = 2.0
"""What a right draft token is worth when sources are compared: itself, and the drafts that can then follow it."""


class Draft(NamedTuple):
    """A draft token.

    Attributes:
        token: Its id.
        source: Where it came from; see `DraftLengths`.
        confidence: The probability that its model gave to it. None if its source gives none, like prompt lookup.
        acceptance: The estimated probability that it is right, if the drafts before it are.
    """

    token: int
    source: int
    confidence: float | None
    acceptance: float


class Drafter:
    """One request's draft sources. It must be closed.

    Attributes:
        mtp: The request's state in the multi-token prediction layer. None if that layer is not used.
        chain: The latest proposals that follow the verified tokens. It may be longer than what `draft` returned.
    """

    def __init__(self, backend: Backend, mode: DraftMode, sampler: Sampler, *, has_images: bool = False) -> None:
        offered = {DRAFT_MODEL: backend.draft_model, MTP: None if has_images else backend.mtp}
        usable = offered if mode.uses_models else {}
        self._models = {source: model.sequence() for source, model in usable.items() if model is not None}
        self.mtp = self._models.get(MTP)
        self._running = backend.draft_lengths.drafters
        self._running.add(self)
        self.chain: list[Draft] = []
        self._mode = mode
        self._peers = backend.remote_layers
        self._sampler = sampler
        self._lookup = PromptLookup()
        self._verified = 0
        """The position of the first token of ``chain``."""

    @property
    def models(self) -> dict[int, DraftSequence]:
        """The request's state in each model that may draft for it now, by source."""
        return {} if self._mode.kind == "auto" and len(self._running) > MODEL_REQUESTS_MAX else self._models

    @property
    def wants_hidden(self) -> bool:
        """Whether `note` is of any use now. If not, a GPU may decode in multi-steps."""
        return MTP in self.models

    @property
    def reads_prompt(self) -> bool:
        """Whether `note` should get the hidden states of all prompt tokens."""
        return self.wants_hidden and self._models[MTP].reads_prompt

    def use_route(self, route: Sequence[Pipeline], job: Job) -> None:
        """Prepare `draft` for a step on a route. It may then wait for a peer in that ``job``."""
        if isinstance(self.mtp, AssistantSequence):
            self.mtp.use_route(route, partial(self._ask_peer, job))

    def _ask_peer(self, job: Job, request: DraftRequest) -> Drafted:
        assert self._peers is not None
        job.checkpoint()  # This sends the latest tokens to the client.
        call = job.call(self._peers.draft, request)
        try:
            found: Drafted = call.wait()
        finally:
            call.abandon()
        return found

    def draft(self, ids: Sequence[int], lengths: DraftLengths, beside: int, most: int) -> list[int]:
        """Draft the tokens for a step that starts with the last verified token.

        Args:
            ids: The verified tokens.
            lengths: The node's measurements.
            beside: Number of rows that other requests have in the step.
            most: The longest draft allowed.
        """
        most = min(most, self._mode.length)
        if most <= 0:
            return []
        self._catch_up(ids, lengths)
        row_tokens = tokens_per_s = 0.0
        if self._mode.kind == "auto":
            matches = self._look_up((), lengths)
            sources = [*self.models, *(one.source for one in matches)]
            gain = max((lengths.promise(source, beside, most) for source in sources), default=1.0)
            if gain == 1.0:
                self.chain = self.chain or matches
                return []
            step_s, row_s = lengths.step_times()
            tokens_per_s = gain * (beside + 1) / (step_s + (beside + 1) * row_s)
            row_tokens = tokens_per_s * row_s
        return self._extend(ids, most, lengths, row_tokens, tokens_per_s)

    def _extend(
        self, ids: Sequence[int], most: int, lengths: DraftLengths, row_tokens: float, tokens_per_s: float
    ) -> list[int]:
        """Draft tokens for as long as they are worth their cost.

        Args:
            ids: The verified tokens. The sampler must have chosen exactly these.
            most: The most tokens to return.
            lengths: The node's measurements, which this also updates.
            row_tokens: The cost of verifying a token, in generated tokens. A token is returned only if it and all
                drafts before it are right with a greater probability.
            tokens_per_s: The cost of a second of drafting, in generated tokens.
        """
        chain = self.chain
        tokens = list[int]()
        alive = 1.0
        models = list(self.models)
        while len(tokens) < most:
            if len(chain) == len(tokens):
                left = most - len(tokens)
                chain += self._propose(ids, tokens, left, lengths, models, row_tokens / alive, tokens_per_s / alive)
                if len(chain) == len(tokens):
                    break
            alive *= chain[len(tokens)].acceptance
            if alive <= row_tokens:
                break
            tokens.append(chain[len(tokens)].token)
        return tokens

    def note(self, cache: KvSequence, begin: int, hidden: Tensor, ids: Sequence[int] = ()) -> None:
        """Give `mtp` the hidden states ``[n, H]`` of the verified ``ids`` from ``begin`` on, which are in ``cache``."""
        if isinstance(self.mtp, AssistantSequence):
            self.mtp.cache = cache
        if self.mtp is None:
            return
        if self.reads_prompt:
            self.mtp.catch_up(ids)  # The newest states wait, so that the last chunk's do not delay the first token.
        self.mtp.note(begin, hidden)

    def close(self) -> None:
        """Free the KV caches of the models."""
        self._running.discard(self)
        for sequence in self._models.values():
            sequence.close()

    def _catch_up(self, ids: Sequence[int], lengths: DraftLengths) -> None:
        """Compare the proposals with the tokens that have been generated since."""
        self._lookup.catch_up(ids)
        while self.chain and self._verified < len(ids):
            first = self.chain.pop(0)
            is_right = first.token == ids[self._verified]
            lengths.checked(first.source, first.confidence, hit=is_right)
            self._verified += 1
            if not is_right:
                self.chain.clear()
        self._verified = len(ids)

    def _look_up(self, ahead: Sequence[int], lengths: DraftLengths) -> list[Draft]:
        """Return prompt lookup's token, if it has one."""
        found = self._lookup.draft(ahead)
        if found is None or found[0] < 0:  # Image rows cannot be generated.
            return []
        token, source = found
        return [Draft(token, source, None, lengths.acceptance(source))]

    def _propose(
        self,
        ids: Sequence[int],
        ahead: Sequence[int],
        most: int,
        lengths: DraftLengths,
        models: list[int],
        row_tokens: float,
        tokens_per_s: float,
    ) -> list[Draft]:
        """Get tokens from the best source. A model that should not draft again is removed from ``models``."""
        matches = self._look_up(ahead, lengths)
        if self._mode.kind != "auto":
            return self._predict(models[0], ids, ahead, most, lengths) if models else matches
        if MTP in models and len(ahead) >= MTP_DEPTH_MAX:
            models.remove(MTP)

        def worth(source: int, hit_tokens: float = _HIT_TOKENS) -> float:
            return hit_tokens * lengths.acceptance(source) - tokens_per_s * lengths.draft_s(source)

        sources = [source for source in models if worth(source, 1.0) > row_tokens]
        for source in sorted([*(one.source for one in matches), *sources], key=worth, reverse=True):
            if source in CONTEXTS:
                break
            depths = range(1, MTP_DEPTH_MAX - len(ahead))
            count = 1 + sum(worth(source, lengths.acceptance(source) ** depth) > row_tokens for depth in depths)
            found = self._predict(source, ids, ahead, count, lengths)
            if not found or self._models[source].drafts_runs:
                models.remove(source)
            if found:
                return found
        return matches

    def _predict(
        self, source: int, ids: Sequence[int], ahead: Sequence[int], count: int, lengths: DraftLengths
    ) -> list[Draft]:
        """Get ``count`` tokens from a model that `DraftSequence.drafts_runs`, and one from any other."""
        began_s = perf_counter()
        found = list[tuple[int, float]]()
        model = self._models[source]
        if model.drafts_runs:
            found = model.draft_run(ids, ahead, count, self._sampler.settings_after(ahead))
        elif (logits := model.logits(ids, ahead)) is not None:
            try:
                found = [self._sampler.draft(logits, ahead)]
            except MeshmoeError:  # A damaged drafter must not fail the request.
                lengths.checked(source, hit=False)
        lengths.guessed(len(found), perf_counter() - began_s, source)
        return [Draft(token, source, chance, lengths.acceptance(source, chance)) for token, chance in found]
