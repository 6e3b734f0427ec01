"""Serves embedding and reranking requests for one model, on a thread of its own.

A request is computed in small batches that alternate with those of other requests (`Batcher`), so a search query need
not wait for a collection of documents. A second thread tokenizes meanwhile. Both have a low priority, so that
generation on their cores goes first.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
import trio
from torch import Tensor

from meshmoe.core.errors import CapacityError, CheckpointError, NotReadyError, OverloadedError, RequestError
from meshmoe.core.system import system
from meshmoe.encoders.embedding.batching import Batcher
from meshmoe.encoders.embedding.families import has_native_layers
from meshmoe.encoders.embedding.inputs import InputEncoder, Limit, Tokens
from meshmoe.encoders.embedding.network import Network
from meshmoe.encoders.embedding.round_robin import Line, RoundRobin
from meshmoe.encoders.embedding_files.description import EmbeddingModel
from meshmoe.encoders.embedding_files.files import open_embedding_model
from meshmoe.native.encoder.gpu import GpuSource
from meshmoe.native.encoder.operations import unit_vectors
from meshmoe.native.encoder.stack import backend_name
from meshmoe.native.library import ThreadPool

BATCH_TOKENS = 1024
"""The tokens in one forward pass, including any padding. A longer input has a pass to itself."""

_GPU_BATCH_FACTOR = 8
"""A GPU's passes are so many times as large, because small ones would leave most of it idle."""

_TOKENIZED_AT_ONCE = 64
_REQUESTS_MAX = 256
"""More concurrent requests for one model are refused."""

_UNLOADED = "the model was unloaded: send the request again"


class Embeddings(NamedTuple):
    """The float32 ``[inputs, dimensions]`` vectors of a request, and how many tokens were read and cut off."""

    vectors: Tensor
    tokens: int
    dropped_tokens: int


class Scores(NamedTuple):
    """Each document's relevance as a logit, and how many tokens were read and cut off."""

    logits: list[float]
    tokens: int
    dropped_tokens: int


class _CancelledError(Exception):
    """Ends the forward pass of a request that nobody waits for."""


def memory_needed(path: Path) -> int:
    """Return the bytes of memory that a model will take, without loading it. Raises as `open_embedding_model`."""
    return _memory_bytes(open_embedding_model(path))


def _memory_bytes(model: EmbeddingModel) -> int:
    """Estimate the memory for the weights, the tokenizer and the largest forward pass."""
    hidden = model.config.hidden_size
    width = getattr(model.config, "intermediate_size", 4 * hidden)
    activations = 4 * max(model.tokens_max, BATCH_TOKENS) * (3 * width + 8 * hidden)
    attention_mask = 0 if has_native_layers(model) else 5 * model.tokens_max**2
    return int(model.size_bytes + 500 * model.config.vocab_size + activations + attention_mask)


class Embedder:
    """A loaded embedding or reranking model.

    Attributes:
        kind: ``embed`` or ``rerank``.
        family: transformers' name for its architecture.
        tokens_max: The longest input, including special tokens.
        memory_bytes: An estimate of the memory that it takes while it computes.
        dimensions: The length of its vectors.
        prompts: The model's prompts by name.
        takes_instruction: Whether it has a template with a place for an instruction.
    """

    def __init__(self, model: EmbeddingModel, threads: int, gpus: GpuSource | None = None) -> None:
        """Load an opened model. Blocks, and raises as `load`."""
        self.kind = model.kind
        self.family = str(model.config.model_type)
        self.tokens_max = model.tokens_max
        self.memory_bytes = _memory_bytes(model)
        self._origin = model.origin
        self._normalizes = model.normalizes
        self.prompts = model.prompts
        self.takes_instruction = model.template is not None
        self._prompt = model.prompt
        self._dimensions_max = model.dimensions_max
        self._encoder = InputEncoder(model)
        self._tokenizer_queue = RoundRobin(1)
        self._batcher = Batcher(self._forward_on_worker, self._fits_in_pass)
        self._requests = 0
        self._cancelled = threading.Event()
        self._resources = ExitStack()
        self._worker = ThreadPoolExecutor(1, "meshmoe-embed")
        self._tokenizer = ThreadPoolExecutor(1, "meshmoe-embed-tokenize", system.lower_thread_priority)
        self._network: Network | None = None
        try:
            self.dimensions = self._worker.submit(self._start, model, threads, gpus).result()
        except BaseException:
            self.close()
            raise

    @classmethod
    def load(cls, path: Path, threads: int, gpus: GpuSource | None = None) -> Embedder:
        """Load the model in a directory or GGUF file. It computes on one of ``gpus`` if it can. Blocks.

        Raises:
            CheckpointError: It is damaged, not supported, or a text generation model.
            CapacityError: There is not enough memory.
        """
        model = open_embedding_model(path)
        with ExitStack() as files:
            files.callback(model.files.close)
            for projection in model.projections:
                files.callback(projection.files.close)
            embedder = cls(model, threads, gpus)
            embedder._resources.enter_context(files.pop_all())
        return embedder

    @property
    def backend(self) -> str:
        """What has computed its latest batch, such as ``native on the CPU``."""
        network = self._network
        return backend_name(network is None or network.is_native, "" if network is None else network.gpu_name)

    @property
    def gpu_warning(self) -> str:
        """Why it has given up its GPU; empty as a rule."""
        network = self._network
        return "" if network is None else network.gpu_warning

    @property
    def vram_bytes(self) -> int:
        """The memory that its weights take on a GPU now."""
        network = self._network
        return 0 if network is None else network.vram_bytes

    def _start(self, model: EmbeddingModel, threads: int, gpus: GpuSource | None) -> int:
        system.lower_thread_priority()  # first, because the threads started below inherit it
        torch.set_num_threads(threads)
        pool = self._resources.enter_context(ThreadPool(threads))
        self._network = Network(model, pool, self._stop_if_cancelled, gpus)
        self._resources.callback(self._network.close)
        (sample, _) = self._encoder.plain_ids("a", self.tokens_max)
        return int(self._forward([self._encoder.pair(sample, sample, self.tokens_max)]).shape[1])

    def close(self) -> None:
        """Free the model. Blocks until the layer that is being computed has ended."""
        self._cancelled.set()
        self._tokenizer.shutdown(cancel_futures=True)
        self._worker.shutdown(cancel_futures=True)
        self._network = None
        self._resources.close()

    async def embed(
        self,
        inputs: Sequence[str | Sequence[int]],
        limit: Limit,
        *,
        dimensions: int | None = None,
        normalize: bool = False,
        raw: bool = False,
        prompt: str | None = None,
        line: Line | None = None,
    ) -> Embeddings:
        """Compute a vector for each input.

        Args:
            inputs: Texts, or token ids with the model's special tokens. At least one.
            limit: What to do with long inputs. The model's own limit applies too.
            dimensions: How many of the leading dimensions to keep; None for all.
            normalize: Whether to scale the vectors to unit length even if the model's files do not ask for it.
            raw: Whether to leave the vectors unscaled even if the model's files ask for unit length.
            prompt: Replaces the model's default prompt.
            line: The line in which the request waits for the model's thread; None for one of its own.

        Raises:
            RequestError: An input is invalid or too long, or the model has fewer dimensions.
            OverloadedError: Too many requests are waiting.
            CapacityError: Memory ran out.
        """
        if dimensions is not None and dimensions > self.dimensions:
            what = f"dimensions: this model's vectors have only {self.dimensions}"
            raise RequestError(what, param="dimensions", code="invalid_value")
        limit = limit._replace(tokens=self._within_limits(limit.tokens))

        def tokenize(index: int) -> Tokens:
            one = inputs[index]
            where = f"input[{index}]" if len(inputs) > 1 else "the input"
            return (
                self._encoder.text(one, limit, where, prompt)
                if isinstance(one, str)
                else self._encoder.token_ids(one, limit, where)
            )

        vectors, tokens, dropped_tokens = await self._compute(tokenize, len(inputs), line or _own_line())
        vectors = vectors[:, :dimensions]
        normalize = normalize or (self._normalizes and not raw)
        return Embeddings(unit_vectors(vectors) if normalize else vectors, tokens, dropped_tokens)

    async def rerank(
        self,
        query: str,
        documents: Sequence[str],
        *,
        document_tokens_max: int | None = None,
        instruction: str | None = None,
        advice: str | None = None,
        line: Line | None = None,
    ) -> Scores:
        """Score at least one document for a query. See `embed` for the rest.

        A pair that is too long is truncated, or refused with the ``advice`` if there is one.
        """
        prompt = instruction or self._prompt
        line = line or _own_line()
        (query_ids, _) = await self._tokenize(partial(self._encoder.plain_ids, prompt + query, self.tokens_max), line)

        def tokenize(index: int) -> Tokens:
            if self.takes_instruction:
                pair = self._encoder.templated_pair(
                    prompt, query, documents[index], self.tokens_max, document_tokens_max
                )
            else:
                (ids, _) = self._encoder.plain_ids(documents[index], self.tokens_max)
                pair = self._encoder.pair(query_ids, ids, self.tokens_max, document_tokens_max)
            if pair.dropped and advice is not None:
                what = f"documents[{index}] with the query is longer than the {len(pair.ids)} tokens that are read"
                raise RequestError(f"{what}: {advice}", param="documents", code="context_length_exceeded")
            return pair

        logits, tokens, dropped_tokens = await self._compute(tokenize, len(documents), line)
        return Scores(logits[:, 0].tolist(), tokens, dropped_tokens)

    def _within_limits(self, tokens: int) -> int:
        return min(max(tokens, self._encoder.special_count + 1), self.tokens_max)

    async def _compute(self, tokenize: Callable[[int], Tokens], count: int, line: Line) -> Embeddings:
        """Tokenize all inputs, so that a bad one is refused early, and then compute their vectors."""
        if self._requests >= _REQUESTS_MAX:
            raise OverloadedError(f"{_REQUESTS_MAX} requests are waiting for this model: send larger batches, or retry")
        self._requests += 1
        try:
            inputs: list[Tokens] = []
            for begin in range(0, count, _TOKENIZED_AT_ONCE):
                some = map(tokenize, range(begin, min(begin + _TOKENIZED_AT_ONCE, count)))
                await self._tokenize(partial(inputs.extend, some), line)
            vectors = torch.empty(count, self.dimensions, dtype=torch.float32)
            for batch in self._batcher.divide([len(one.ids) for one in inputs]):
                vectors[batch] = await self._batcher.compute([inputs[index] for index in batch], line)
            return Embeddings(vectors, sum(len(one.ids) for one in inputs), sum(one.dropped for one in inputs))
        finally:
            self._requests -= 1

    def _fits_in_pass(self, inputs: int, tokens: int, longest: int) -> bool:
        network = self._network
        if network is None or not network.is_native:
            return inputs * longest <= BATCH_TOKENS
        return tokens <= BATCH_TOKENS * (_GPU_BATCH_FACTOR if network.gpu_name else 1)

    async def _tokenize[T](self, function: Callable[[], T], line: Line) -> T:
        """Run a function on the tokenizer's thread, once the line is next."""
        async with self._tokenizer_queue.take(line):
            return await self._run_on(self._tokenizer, function)

    async def _forward_on_worker(self, batch: Sequence[Tokens]) -> Tensor:
        cancelled = threading.Event()

        def run() -> Tensor:
            self._cancelled = cancelled
            return self._forward(batch)

        try:
            return await self._run_on(self._worker, run)
        finally:
            cancelled.set()

    async def _run_on[T](self, thread: ThreadPoolExecutor, function: Callable[[], T]) -> T:
        if self._network is None:
            raise NotReadyError(_UNLOADED)
        try:
            return await trio.to_thread.run_sync(thread.submit(function).result, abandon_on_cancel=True)
        except _CancelledError:
            raise NotReadyError(_UNLOADED) from None

    def _stop_if_cancelled(self) -> None:
        if self._cancelled.is_set():
            raise _CancelledError

    def _forward(self, batch: Sequence[Tokens]) -> Tensor:
        assert self._network is not None
        try:
            vectors = self._network.forward(batch)[:, : self._dimensions_max]
        except (MemoryError, RuntimeError, IndexError) as error:
            if isinstance(error, MemoryError) or "allocate memory" in str(error):
                raise CapacityError("there is no memory for this request: send shorter inputs, or retry") from None
            raise CheckpointError(f"{self._origin} cannot be computed: {error}") from error
        if not vectors.isfinite().all():
            raise CheckpointError(f"{self._origin} produces NaN or infinity: its files are damaged; download it again")
        return vectors


def _own_line() -> Line:
    return (object(),)
