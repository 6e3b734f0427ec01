"""Turns texts, token ids and query-document pairs into the token sequences that an embedding model reads."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from tokenizers import Encoding

from meshmoe.core.errors import CheckpointError, RequestError
from meshmoe.encoders.embedding_files.description import EmbeddingModel

_TOKEN_CHARS_MAX = 64
"""Characters per token of the limit that are tokenized at first. It keeps a huge input from taking minutes."""

TOKENIZED_CHARS_MAX = 4 << 20
"""How far into an input its first tokens are searched for. This bounds the tokenizer's time and memory."""

_CUT_TOKENS_MAX = 128
"""How many of the last tokens may change when a text is cut in the middle of a word."""


class Tokens(NamedTuple):
    """One input.

    Attributes:
        ids: Its tokens, including the special ones.
        second_from: Where those of the second type begin, which may be the end.
        dropped: How many tokens truncation has removed, among those that `InputEncoder.plain_ids` has read.
    """

    ids: list[int]
    second_from: int
    dropped: int = 0


class Limit(NamedTuple):
    """How long an input may be.

    Attributes:
        tokens: The most tokens, including special ones.
        advice: Appended to the error for a longer input. None truncates it instead.
    """

    tokens: int
    advice: str | None


class InputEncoder:
    """Tokenizes the inputs of one model.

    The special tokens are added here and not by the tokenizer, so that errors can state exact lengths and a query is
    tokenized once for all its documents.
    """

    def __init__(self, model: EmbeddingModel) -> None:
        """Find out where the model's tokenizer puts special tokens. Raises `CheckpointError` if that fails."""
        self._tokenizer = model.tokenizer
        self._prompt = model.prompt
        self._vocabulary = model.config.vocab_size
        self._template = model.template
        self._truncates_end = model.truncates_end
        self._tokenizer.no_truncation()
        self._tokenizer.no_padding()
        sample: Encoding = self._tokenizer.encode("a", "a" if model.kind == "rerank" else None)
        own = [at for at, is_special in enumerate(sample.special_tokens_mask) if not is_special]
        if not own:
            raise CheckpointError(f"{model.origin}: the tokenizer produces no tokens; download the model again")
        self._before = sample.ids[: own[0]]
        self._after = sample.ids[own[-1] + 1 :]
        between = [at for at in range(own[0], own[-1]) if at not in own]
        self._between = [sample.ids[at] for at in between]
        self._between_first_type = sum(sample.type_ids[at] == 0 for at in between)
        self._has_second_type = model.uses_token_types and 1 in sample.type_ids
        if model.kind == "rerank" and model.pooling and model.template is None:
            raise CheckpointError(f"{model.origin} has no template for a query and a document; download it again")
        self._ending: list[int] = []
        """The tokens that a template puts after the last text. The model's output depends on them, so they are kept."""
        if model.template is not None:
            self._before = []
            self._between = []
            self._after = []
            self._ending = self.plain_ids(_template_ending(model), model.tokens_max)[0]
        self.special_count = len(self._before) + len(self._between) + len(self._after)

    def text(self, text: str, limit: Limit, where: str, prompt: str | None = None) -> Tokens:
        """Tokenize a text. ``where`` names it in errors, and ``prompt`` replaces the model's default prompt.

        Raises:
            RequestError: It is empty and the model has no special tokens, or it is too long and may not be truncated.
        """
        prompt = self._prompt if prompt is None else prompt
        text = prompt + text if self._template is None else self._template(prompt, [text])
        ids, is_whole = self.plain_ids(text, limit.tokens)
        return self._single(ids, limit, where, is_whole=is_whole)

    def templated_pair(
        self, prompt: str, query: str, document: str, tokens_max: int, document_max: int | None
    ) -> Tokens:
        """Format a pair with the model's template. If it is too long, the query may take half of the tokens."""
        assert self._template is not None
        query, query_dropped = self._cut(query, tokens_max // 2)
        document, document_dropped = self._cut(document, min(document_max or tokens_max, tokens_max))
        ids, is_whole = self.plain_ids(self._template(prompt, [query, document]), tokens_max)
        tokens = self._single(ids, Limit(tokens_max, None), "a document", is_whole=is_whole)
        return tokens._replace(dropped=tokens.dropped + query_dropped + document_dropped)

    def _cut(self, text: str, tokens_max: int) -> tuple[str, int]:
        """Return the start of a text that fits, and the number of dropped tokens."""
        ids, is_whole = self.plain_ids(text, tokens_max)
        if is_whole and len(ids) <= tokens_max:
            return text, 0
        return self._tokenizer.decode(ids[:tokens_max], False), len(ids) - tokens_max

    def token_ids(self, ids: Sequence[int], limit: Limit, where: str) -> Tokens:
        """Validate token ids that a client sent.

        They must include the model's special tokens. That catches the ids of another tokenizer, which LangChain sends
        by default, and which would give meaningless vectors. A model without special tokens therefore takes only text.

        Raises:
            RequestError: They are not this model's, or there are too many and they may not be truncated.
        """
        end = len(ids) - len(self._after)
        problem = ""
        if any(not 0 <= token < self._vocabulary for token in (min(ids, default=0), max(ids, default=0))):
            problem = f"token ids must be below {self._vocabulary}, this model's vocabulary size"
        elif not self._before and not self._after:
            problem = "this model has no special tokens, so its token ids cannot be told from another tokenizer's"
        elif end < len(self._before) or [*ids[: len(self._before)], *ids[end:]] != self._before + self._after:
            problem = (
                f"token ids must begin with {self._before} and end with {self._after}, like this model's tokenizer's"
            )
        if problem:
            raise RequestError(
                f"{where}: {problem}; send text instead (in LangChain, set check_embedding_ctx_length=False)",
                param="input",
                code="invalid_value",
            )
        return self._single(list(ids[len(self._before) : end]), limit, where, is_whole=True)

    def pair(self, query: list[int], document: list[int], tokens_max: int, document_max: int | None = None) -> Tokens:
        """Join a query and a document. Tokens are dropped from the end of the longer one, as in transformers."""
        length = len(query) + len(document) + self.special_count
        document = document[:document_max]
        room = tokens_max - self.special_count
        shorter = min(len(query), len(document), room // 2)
        if len(query) <= len(document):
            query = query[:shorter]
            document = document[: room - shorter]
        else:
            query = query[: room - shorter]
            document = document[:shorter]
        ids = [*self._before, *query, *self._between, *document, *self._after]
        first_type = len(self._before) + len(query) + self._between_first_type
        return Tokens(ids, first_type if self._has_second_type else len(ids), length - len(ids))

    def plain_ids(self, text: str, tokens_max: int) -> tuple[list[int], bool]:
        """Return the token ids of a text without special tokens, and whether they cover all of it.

        If they do not, there are more than ``tokens_max``. Whitespace or one long word can take any number of
        characters and yield hardly a token, so more and more of the text is read until there are enough.

        Raises:
            RequestError: The first `TOKENIZED_CHARS_MAX` characters of a longer text have too few tokens.
        """
        length_chars = tokens_max * _TOKEN_CHARS_MAX
        while True:
            # Unlike `encode`, the batch method releases the GIL.
            (encoding,) = self._tokenizer.encode_batch_fast([text[:length_chars]], add_special_tokens=False)
            is_whole = len(text) <= length_chars
            if is_whole or len(encoding) > tokens_max + _CUT_TOKENS_MAX:
                return encoding.ids, is_whole
            if length_chars >= TOKENIZED_CHARS_MAX:
                what = f"the first {length_chars} characters of an input have only {len(encoding)} tokens"
                raise RequestError(f"{what}: remove its padding", param="input", code="invalid_value")
            length_chars = min(4 * length_chars, TOKENIZED_CHARS_MAX)

    def _single(self, ids: list[int], limit: Limit, where: str, *, is_whole: bool) -> Tokens:
        length = len(ids) + self.special_count
        is_long = length > limit.tokens or not is_whole
        if is_long and (limit.advice is not None or not self._truncates_end):
            has = f"{length} tokens" if is_whole else f"more than {length - _CUT_TOKENS_MAX - 1} tokens"
            raise RequestError(
                f"this model's maximum context length is {limit.tokens} tokens, and {where} has {has}: "
                + (limit.advice or "shorten it"),
                param="input",
                code="context_length_exceeded",
            )
        if length == 0:
            raise RequestError(f"{where} is empty", param="input", code="invalid_value")
        if is_long:
            ids = ids[: max(0, limit.tokens - len(self._ending))] + self._ending
        whole = [*self._before, *ids[: limit.tokens - self.special_count], *self._after]
        return Tokens(whole, len(whole), length - len(whole))


def _template_ending(model: EmbeddingModel) -> str:
    """Return the text after the last input in a model's template. Raises `CheckpointError` if it omits an input."""
    assert model.template is not None
    texts = ("\ue000", "\ue001")[: 1 + (model.kind == "rerank")]
    try:
        formatted = model.template(model.prompt, texts)
        return formatted[max(map(formatted.rindex, texts)) + 1 :]
    except Exception as error:  # a template may raise anything
        raise CheckpointError(f"{model.origin}: its chat template cannot format an input; download it again") from error
