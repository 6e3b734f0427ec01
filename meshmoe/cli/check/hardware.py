"""Times a model, and compares the bits of a GPU or a mesh with those of one CPU."""

from __future__ import annotations

import secrets
from typing import NamedTuple

from meshmoe.cli.check.perplexity import bundled_text
from meshmoe.cli.check.subject import Subject
from meshmoe.cli.doctor import Finding

_TIMED_TOKENS = 256, 32
_COMPARED_TOKENS = 96, 16
"""The tokens of a prompt and of its response. The compared prompt is long enough for the kernels of prefill."""


class Sample(NamedTuple):
    """The bits of one response.

    Attributes:
        fingerprint: The version, the arithmetic and the rounding options of the node.
        tokens: The tokens of the prompt and of the response, each with its log probability.
    """

    fingerprint: str
    tokens: list[tuple[str, float | None]]

    @property
    def rounding_flags(self) -> list[str]:
        """The flags of ``meshmoe join`` that give a node the same rounding."""
        flags = {"4bit": "--weights", "8bit": "--weights", "q8_0": "--kv-cache-type"}
        return [part for word in self.fingerprint.split("-") if word in flags for part in (flags[word], word)]


async def speed(subject: Subject) -> Finding:
    """Time one request, without the prefix cache and without drafts, which would flatter a predictable text."""
    prompt_tokens, response_tokens = _TIMED_TOKENS
    prompt = (await subject.tokenize(bundled_text()))[:prompt_tokens]
    fields = {"ignore_eos": True, "cache_salt": secrets.token_hex(), "meshmoe": {"drafts": "off"}}
    report = (await subject.complete(prompt, response_tokens, **fields))["meshmoe"]
    subject.prefill_tokens_per_s = len(prompt) / max(1e-3, report["prefill_s"])
    words = f"prefill {subject.prefill_tokens_per_s:,.1f} tokens/s ({len(prompt)} tokens)"
    return Finding("speed", "ok", f"{words}, decode {report['tokens_per_s']:,.1f} tokens/s")


async def sample(subject: Subject) -> Sample:
    """Score a prompt and continue it, so that both prefill and decode leave their bits."""
    prompt_tokens, response_tokens = _COMPARED_TOKENS
    prompt = (await subject.tokenize(bundled_text()))[:prompt_tokens]
    answer = await subject.complete(prompt, response_tokens, echo=True, logprobs=0, ignore_eos=True)
    scored = answer["choices"][0]["logprobs"]
    return Sample(answer["system_fingerprint"], list(zip(scored["tokens"], scored["token_logprobs"], strict=True)))


def compared(where: str, found: Sample, on_cpu: Sample) -> Finding:
    """Compare the sample of a GPU or a mesh, which ``where`` names, with that of a single CPU."""
    if found.fingerprint != on_cpu.fingerprint:
        words = f"not judged: the node runs {found.fingerprint}, and this command {on_cpu.fingerprint}"
        return Finding("bits", "note", words, "restart the node, or upgrade")
    if found.tokens == on_cpu.tokens:
        return Finding("bits", "ok", f"{len(found.tokens)} tokens on {where} have the log probabilities of one CPU")
    pairs = list(zip(found.tokens, on_cpu.tokens, strict=False))
    at = next((at for at, (own, right) in enumerate(pairs) if own != right), len(pairs) - 1)
    own, right = pairs[at]
    words = f"token {at} is {own!a} on {where}, but {right!a} on one CPU"
    return Finding(
        "bits", "fail", words, "if a GPU is involved, use `--device cpu`, and run `meshmoe bench gpu-report`"
    )
