"""Draws the mesh of a chaos run from its seed: the model, the links, and each node's flags.

Consecutive seeds cycle through five kinds of model and three layouts. No decision of a node is replaced. A layout only
creates the conditions under which nodes form groups or draft by themselves.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Literal

import torch

from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.bundled import bundled_model_dir

type Layout = Literal["default", "groups", "drafts"]

LAYOUT_RTT_MS: dict[Layout, float] = {"default": 1.2, "groups": 0.3, "drafts": 20.0}
"""The round trip of a healthy link. Drafts pay most where a round takes much longer than a draft token."""

_BUNDLED = "edge-12m"

FAMILIES = {
    "bundled": (_BUNDLED,),
    "recurrent": ("qwen3_next", "granitemoehybrid", "nemotron_h", "lfm2_moe", "kimi_linear"),
    "sliding-window": ("gpt_oss", "gemma4_text", "laguna", "gemma3_text"),
    "latent": ("deepseek_v3", "deepseek_v32", "glm_moe_dsa"),
    "plain": ("qwen3_moe", "glm4_moe", "granitemoe", "llama"),
}
"""The models by kind. All but the bundled one are tiny and random; see `meshmoe.lab.models.tiny`."""

_CONTEXT_TOKENS = 2048
"""The context of a tiny model. Standby copies and the on-disk prefix cache begin at 1,024 tokens."""

_SURVIVING_PERCENT = 115
"""Any one node may fail, and the others still have capacity for this share of the experts."""


@dataclass(frozen=True, slots=True)
class NodeScenario:
    """The settings of one node.

    Attributes:
        capacity_percent: Its capacity, as a share of all experts.
        kv_tokens: The size of its KV cache.
        groups: The value of ``--groups``.
        drafts: The value of ``--drafts``.
        has_draft_model: Whether the served model is also its ``--draft-model``.
        kv_sharing: The value of ``--kv-sharing``.
        kv_disk: The value of ``--kv-cache-disk``.
    """

    capacity_percent: int
    kv_tokens: int
    groups: str
    drafts: str
    has_draft_model: bool
    kv_sharing: str
    kv_disk: str

    def flags(self, model: LoadedModel, model_dir: Path, given: Sequence[str]) -> list[str]:
        """Return the node's flags for ``meshmoe join``. The ``given`` ones come last, and so take precedence."""
        kv_bytes = self.kv_tokens * model.cache.token_bytes
        if model.cache.fixed_bytes:  # Recurrent states get half of the cache.
            kv_bytes = 2 * max(kv_bytes, 2 * model.cache.fixed_bytes)
        flags = ["--capacity", f"{self.capacity_percent}%", "--kv-cache", f"{-(-kv_bytes // 1024)}KiB"]
        flags += ["--kv-sharing", self.kv_sharing, "--kv-cache-disk", self.kv_disk, "--groups", self.groups]
        if flag_value("--draft-model", given) is None:
            flags += ["--drafts", self.drafts]
        may_use_model = model.native is not None and flag_value("--drafts", given) not in ("off", "0", "lookup")
        if self.has_draft_model and may_use_model:
            flags += ["--draft-model", str(model_dir)]
        return [*flags, *given]


@dataclass(frozen=True, slots=True)
class Scenario:
    """The mesh of a run.

    Attributes:
        seed: The seed that it was drawn from.
        family: One of `FAMILIES`.
        dtype: The dtype of a tiny model's weights.
        layout: In ``groups``, two or all nodes have ``--groups always``. ``drafts`` has slow links, and a draft
            model on every node.
        nodes: The settings of each node, by name.
    """

    seed: int
    family: str
    dtype: str
    layout: Layout
    nodes: dict[str, NodeScenario]

    @property
    def rtt_ms(self) -> float:
        """The round trip of a healthy link."""
        return LAYOUT_RTT_MS[self.layout]

    def write_model(self, directory: Path) -> Path:
        """Return the model's directory. A tiny model is first written to ``directory``."""
        if self.family == _BUNDLED:
            return bundled_model_dir()
        make_tiny_checkpoint(self.family, directory, self.seed, getattr(torch, self.dtype))
        path = directory / "config.json"
        config = json.loads(path.read_text("utf-8"))
        path.write_text(json.dumps(config | {"max_position_embeddings": _CONTEXT_TOKENS}), "utf-8")
        return directory


def draw_scenario(seed: int, names: Sequence[str]) -> Scenario:
    """Draw the mesh for at least three nodes."""
    rng = Random(f"scenario {seed}")
    kind = list(FAMILIES)[seed % len(FAMILIES)]
    layout = list(LAYOUT_RTT_MS)[seed % len(LAYOUT_RTT_MS)]
    if layout == "groups" and kind == "bundled":  # Members that share cores would take a minute for a long prompt.
        kind = "plain"
    family = rng.choice(FAMILIES[kind])
    dtype = rng.choice(("float32", "bfloat16"))
    capacities = _capacities(rng, len(names), 80 if layout == "drafts" else 100)
    # A group ends when a member's KV cache is too small for all running requests.
    kv_tokens = rng.choice((2600, 6000) if layout == "groups" else (700, 1500, 1500, 2600))
    members = rng.sample(names, rng.choice((2, len(names))))
    nodes = {}
    for name, capacity_percent in zip(names, capacities, strict=True):
        drafts = "auto" if layout == "drafts" else rng.choice(("auto", "auto", "auto", "lookup", "3"))
        groups = "always" if name in members else "off"
        nodes[name] = NodeScenario(
            capacity_percent=capacity_percent,
            kv_tokens=round(kv_tokens * rng.choice((1, 1, 1.5))),
            groups=groups if layout == "groups" else "auto",
            drafts=drafts,
            has_draft_model=layout == "drafts" or (drafts != "lookup" and rng.random() < 0.5),
            kv_sharing="on" if rng.random() < 0.85 else rng.choice(("offer", "receive", "off")),
            kv_disk=rng.choice(("64MiB", "off")),
        )
    return Scenario(seed, family, dtype, layout, nodes)


def flag_value(flag: str, flags: Sequence[str]) -> str | None:
    """Return the value that a command line gives to a flag. The last one counts, as it does for the node."""
    words = [part for word in flags for part in (word.split("=", 1) if word.startswith("--") else [word])]
    values = [value for name, value in itertools.pairwise(words) if name == flag]
    return values[-1] if values else None


def _capacities(rng: Random, count: int, most_percent: int) -> list[int]:
    """Draw unequal capacities. A node below 100% needs its peers, so its requests use pipelines."""
    weights = [rng.uniform(1, 2) for _ in range(count)]
    scale = max(_SURVIVING_PERCENT / (sum(weights) - max(weights)), rng.uniform(160, 220) / sum(weights))
    return [min(most_percent, round(scale * weight)) for weight in weights]
