"""Measure the accuracy of integer attention: ``python -m tests.benchmarks.integer_attention DIRECTORY MODEL...``.

Tensor cores could compute integer attention bit-identically to a CPU. Its Q, K and V have 8 bits with one scale per
head, and its attention weights have 16 bits with one scale per 64 positions. The baseline is a Q8_0 KV cache, with one
scale per 32 numbers. Both are simulated in the transformers model in float32.

Prints the mean KL divergence from unrounded attention, and how often the likeliest next token is the same, over the
second halves of two windows of each text (``*.txt``) of a directory.
"""

import sys
from functools import partial
from pathlib import Path

import torch
from transformers import AttentionInterface, AutoModelForCausalLM, AutoTokenizer

from tests.benchmarks.rounding import WINDOW_TOKENS, windows_of


def quantise(numbers, block, top=127):
    """Integers up to ``top``, and for each the scale of its block."""
    blocks = numbers.unflatten(-1, (-1, block))
    scales = (blocks.abs().amax(-1, keepdim=True) / top).clamp_min(1e-30).expand_as(blocks)
    return (blocks / scales).round().flatten(-2), scales.flatten(-2)


def rounded(numbers, block, top=127):
    return torch.mul(*quantise(numbers, block, top))


def attend(way, module, queries, keys, values, attention_mask, scaling, **_):
    """Causal attention, for `AttentionInterface`."""
    _, heads, length, width = queries.shape
    keys, values = (one.repeat_interleave(heads // one.shape[1], 1) for one in (keys, values))
    if way == "q8_0":
        keys, values = rounded(keys, 32), rounded(values, 32)
    if way == "integers":
        queries, keys = rounded(queries, width), rounded(keys, width)
    unseen = torch.full((length, length), -torch.inf).triu(1)
    weights = (queries @ keys.mT * scaling + unseen).softmax(-1)
    if way == "integers":
        values, scales = quantise(values, width)
        weights = rounded(weights * scales[..., :1].mT, 64, top=65535)
    return (weights @ values).transpose(1, 2).contiguous(), None


@torch.inference_mode()
def log_probabilities(model, way, windows):
    model.set_attn_implementation(way)
    return torch.cat([model(ids[None], logits_to_keep=WINDOW_TOKENS // 2).logits[0].log_softmax(-1) for ids in windows])


def main(directory, *models):
    texts = [path.read_text(encoding="utf-8") for path in sorted(Path(directory).glob("*.txt"))]
    for path in map(Path, models):
        model = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)
        tokenizer = AutoTokenizer.from_pretrained(path)
        windows = torch.cat([windows_of(tokenizer, text)[:2] for text in texts])
        exact = log_probabilities(model, "sdpa", windows)
        for way in ("unrounded", "q8_0", "integers"):  # the first shows that `attend` is this model's attention
            AttentionInterface.register(way, partial(attend, way))
            found = log_probabilities(model, way, windows)
            divergence = (exact.exp() * (exact - found)).sum(-1).mean()
            same = (exact.argmax(-1) == found.argmax(-1)).double().mean()
            print(f"{path.name:32} {way:10} {divergence:9.6f} nats {same:7.1%}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
