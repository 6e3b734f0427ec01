"""Runs embedding and reranking models, and computes the results that they must give."""

from contextlib import closing
from functools import partial

import torch
import trio

from meshmoe.encoders.embedding import Embedder
from meshmoe.encoders.embedding.inputs import Limit
from tests.encoders.embedding_files.embedding_models import (
    TEXTS,
    hidden_states,
)

TRUNCATE = Limit(10_000, None)

LONG = "the mesh, " * 40

POOLED = {
    "mean": lambda states: states.mean(0),
    "cls": lambda states: states[0],
    "lasttoken": lambda states: states[-1],
    "max": lambda states: states.amax(0),
    "mean_sqrt_len_tokens": lambda states: states.sum(0) / len(states) ** 0.5,
    "weightedmean": lambda states: (w := torch.arange(1.0, len(states) + 1)) @ states / w.sum(),
}


def embed(path, inputs, limit=TRUNCATE, **options):
    with closing(Embedder.load(path, 1)) as model:
        return trio.run(partial(model.embed, inputs, limit, **options))


def rerank(path, query, documents, **options):
    with closing(Embedder.load(path, 1)) as model:
        return trio.run(partial(model.rerank, query, documents, **options)).logits


def expected(directory, pooling, texts=TEXTS):
    return torch.stack([POOLED[pooling](states) for states in hidden_states(directory, texts)])


def unit(vectors):
    return torch.nn.functional.normalize(vectors)
