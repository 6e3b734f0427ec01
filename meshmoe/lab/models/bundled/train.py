"""Trains the bundled model, a small Qwen3-MoE, on five domains, with distillation from larger or earlier models.

    python -m meshmoe.lab.models.bundled.train --corpus DIR --teacher DIR --start DIR --out DIR --minutes M

The corpus is small (18.5 M tokens) and is seen many times, so the main risk is memorisation.  It is countered by a
large weight decay, dropout, and targets that blend the text's next token with the teachers' mean distribution.
``--teacher`` may be given several times, or not at all; a teacher is any Qwen3-MoE with the same vocabulary.

The learning rate follows wall time: a short warm-up, then a cosine decay that reaches zero after ``--minutes``.  It
runs on CUDA with compiled layers and bfloat16 autocast, or, slowly, on a CPU in float32.

The network is Qwen3-MoE written for fast training, with all experts computed and then masked.  A token's router
weights are spread over all experts, zero for those that it did not pick, so that a layer's experts are two large matrix
products whatever the routing.  For experts this narrow that beats gathering tokens per expert, and the result is the
same function that stock transformers computes.  Inference never uses this file.  Weights are kept as float32 with the
experts stacked; ``_load_checkpoint`` and ``_save_checkpoint`` translate from and to the standard checkpoint layout,
which has one key per expert projection.
"""

from __future__ import annotations

import argparse
import json
import logging
import math
import shutil
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F  # noqa: N812
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from meshmoe.lab.models.bundled.evaluate import DOMAINS, BatchSampler, even_windows, load_tokens

logger = logging.getLogger(__name__)

_CHECK_SECONDS = 60.0
"""How often validation loss is logged and a checkpoint written."""

_LOG_STEPS = 500
_WARMUP_STEPS = 200
_GRADIENT_NORM_MAX = 1.0
_VALIDATION_WINDOWS = 32
"""Windows per domain for the log; ``evaluate`` measures on more."""


_COPIED_FILES = ("config.json", "generation_config.json", "tokenizer.json", "tokenizer_config.json")
"""The files of a checkpoint other than its weights. They are copied if present."""


@dataclass(frozen=True)
class NetConfig:
    """The numbers of ``config.json`` that shape the network."""

    vocab_size: int
    hidden_size: int
    num_hidden_layers: int
    num_attention_heads: int
    num_key_value_heads: int
    head_dim: int
    num_experts: int
    num_experts_per_tok: int
    moe_intermediate_size: int
    rope_theta: float
    rms_norm_eps: float

    @classmethod
    def read(cls, directory: Path) -> NetConfig:
        """Read a checkpoint's configuration.

        Args:
            directory: A Qwen3-MoE checkpoint whose layers are all sparse, with tied embeddings and normalised gates.

        Returns:
            The configuration.
        """
        values: dict[str, Any] = json.loads((directory / "config.json").read_text())
        if values["model_type"] != "qwen3_moe" or values["mlp_only_layers"] or values["attention_bias"]:
            raise ValueError(f"{directory} is not a Qwen3-MoE whose layers are all sparse")
        if not (values["tie_word_embeddings"] and values["norm_topk_prob"]):
            raise ValueError(f"{directory}: only tied embeddings and normalised router weights are handled")
        return cls(**{name: values[name] for name in cls.__dataclass_fields__})


def rotate(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """Apply the rotary position embedding to ``[rows, heads, tokens, head_dim]``."""
    first, second = x.chunk(2, -1)
    return x * cos + torch.cat((-second, first), -1) * sin


class Attention(nn.Module):
    """Grouped-query attention with normalised queries and keys."""

    def __init__(self, config: NetConfig) -> None:
        super().__init__()
        hidden = config.hidden_size
        dim = config.head_dim
        self.heads = (config.num_attention_heads, config.num_key_value_heads)
        self.head_dim = dim
        self.eps = config.rms_norm_eps
        self.q_proj = nn.Linear(hidden, self.heads[0] * dim, bias=False)
        self.k_proj = nn.Linear(hidden, self.heads[1] * dim, bias=False)
        self.v_proj = nn.Linear(hidden, self.heads[1] * dim, bias=False)
        self.o_proj = nn.Linear(self.heads[0] * dim, hidden, bias=False)
        self.q_norm = nn.RMSNorm(dim, eps=self.eps)
        self.k_norm = nn.RMSNorm(dim, eps=self.eps)

    def forward(self, x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        """Attend causally over ``x`` of shape ``[rows, tokens, hidden]``."""
        rows, tokens, _ = x.shape
        query = self.q_norm(self.q_proj(x).view(rows, tokens, -1, self.head_dim).float()).transpose(1, 2)
        key = self.k_norm(self.k_proj(x).view(rows, tokens, -1, self.head_dim).float()).transpose(1, 2)
        value = self.v_proj(x).view(rows, tokens, -1, self.head_dim).transpose(1, 2)
        query = rotate(query, cos, sin).to(value.dtype)
        key = rotate(key, cos, sin).to(value.dtype)
        groups = self.heads[0] // self.heads[1]
        key = key.repeat_interleave(groups, 1)
        value = value.repeat_interleave(groups, 1)
        mixed = F.scaled_dot_product_attention(query, key, value, is_causal=True)
        out: Tensor = self.o_proj(mixed.transpose(1, 2).reshape(rows, tokens, -1))
        return out


class Experts(nn.Module):
    """A router and its experts, all computed, the unpicked ones masked by a zero weight."""

    def __init__(self, config: NetConfig) -> None:
        super().__init__()
        self.experts = config.num_experts
        self.picked = config.num_experts_per_tok
        inner = config.num_experts * config.moe_intermediate_size
        self.gate = nn.Linear(config.hidden_size, config.num_experts, bias=False)
        self.gate_up_proj = nn.Linear(config.hidden_size, 2 * inner, bias=False)
        self.down_proj = nn.Linear(inner, config.hidden_size, bias=False)

    def route(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Choose the experts of each token, in float32 so that training and any runtime agree on near ties.

        Returns:
            Weights ``[rows, tokens, experts]``, zero where not picked, and two concentrations: over the whole batch,
            and over each row, averaged.  A concentration is 1 when all experts are used alike, and ``experts / picked``
            when the same few do everything.
        """
        with torch.autocast(x.device.type, enabled=False):
            share = F.linear(x.float(), self.gate.weight).softmax(-1)
        index = torch.arange(self.experts, device=x.device)
        left = share.detach()
        picked = torch.zeros_like(share, dtype=torch.bool)
        for _ in range(self.picked):  # a few fused maxima are faster than a top-k over rows this short
            best = index == left.argmax(-1, keepdim=True)
            left = left.masked_fill(best, -1.0)
            picked = picked | best
        weights = share * picked
        calls = picked.float().mean(1)
        means = share.mean(1)
        batch = (calls.mean(0) * means.mean(0)).sum()
        row = (calls * means).sum(-1).mean()
        concentration = torch.stack((batch, row)) * (self.experts / self.picked)
        return weights / weights.sum(-1, keepdim=True), concentration

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return the experts' weighted sum for ``x`` of shape ``[rows, tokens, hidden]``, and the concentrations."""
        weights, concentration = self.route(x)
        gate, up = self.gate_up_proj(x).chunk(2, -1)
        inner = (F.silu(gate) * up).unflatten(-1, (self.experts, -1)) * weights.unsqueeze(-1).to(gate.dtype)
        return self.down_proj(inner.flatten(-2)), concentration


class Layer(nn.Module):
    """One decoder layer; dropout acts on what each half adds to the residual stream."""

    def __init__(self, config: NetConfig, dropout: float) -> None:
        super().__init__()
        self.input_layernorm = nn.RMSNorm(config.hidden_size, eps=config.rms_norm_eps)
        self.self_attn = Attention(config)
        self.post_attention_layernorm = nn.RMSNorm(config.hidden_size, eps=config.rms_norm_eps)
        self.mlp = Experts(config)
        self.dropout = nn.Dropout(dropout)

    def forward(self, x: Tensor, cos: Tensor, sin: Tensor) -> tuple[Tensor, Tensor]:
        """Return the new residual stream and the routing's concentrations."""
        x = x + self.dropout(self.self_attn(self.input_layernorm(x), cos, sin))
        added, concentration = self.mlp(self.post_attention_layernorm(x))
        return x + self.dropout(added), concentration


class Net(nn.Module):
    """The whole model, without the last product: the loss takes hidden states and the tied embedding."""

    def __init__(self, config: NetConfig, dropout: float = 0.0) -> None:
        super().__init__()
        self.config = config
        self.embed_tokens = nn.Embedding(config.vocab_size, config.hidden_size)
        self.layers = nn.ModuleList(Layer(config, dropout) for _ in range(config.num_hidden_layers))
        self.norm = nn.RMSNorm(config.hidden_size, eps=config.rms_norm_eps)
        self.dropout = nn.Dropout(dropout)

    def initialise(self, generator: torch.Generator) -> None:
        """Draw fresh weights: normal, the products that end a half layer scaled down by depth."""
        for name, parameter in self.named_parameters():
            if parameter.ndim < 2:
                nn.init.ones_(parameter)
                continue
            ends_half = name.endswith(("o_proj.weight", "down_proj.weight"))
            std = 0.02 / math.sqrt(2 * self.config.num_hidden_layers) if ends_half else 0.02
            nn.init.normal_(parameter, std=std, generator=generator)

    def compile_layers(self) -> None:
        """Compile one layer at a time: all layers share one compiled graph, so that it takes seconds."""
        for layer in self.layers:
            layer.compile(dynamic=False)

    def rotary(self, tokens: int, device: torch.device) -> tuple[Tensor, Tensor]:
        """Return cosine and sine of the rotary embedding, each ``[tokens, head_dim]``."""
        dim = self.config.head_dim
        frequency = self.config.rope_theta ** (-torch.arange(0, dim, 2, device=device, dtype=torch.float32) / dim)
        angle = torch.outer(torch.arange(tokens, device=device, dtype=torch.float32), frequency)
        return torch.cat((angle, angle), -1).cos(), torch.cat((angle, angle), -1).sin()

    def forward(self, ids: Tensor) -> tuple[Tensor, Tensor]:
        """Run the model on ids ``[rows, tokens]``.

        Returns:
            The logits ``[rows, tokens, vocabulary]``, and each layer's concentration of routing over the batch and
            over a row, ``[layers, 2]``.
        """
        cos, sin = self.rotary(ids.shape[1], ids.device)
        x = self.dropout(self.embed_tokens(ids))
        concentrations: list[Tensor] = []
        for layer in self.layers:
            x, concentration = layer(x, cos, sin)
            concentrations.append(concentration)
        return F.linear(self.norm(x), self.embed_tokens.weight), torch.stack(concentrations)


def _load_checkpoint(directory: Path, dropout: float = 0.0) -> Net:
    """Read a checkpoint in the standard layout.

    Args:
        directory: A Qwen3-MoE checkpoint with one ``model.safetensors``.
        dropout: The share of each residual addition to drop in training.

    Returns:
        The network, in float32 on the CPU.
    """
    net = Net(NetConfig.read(directory), dropout)
    stored = {name.removeprefix("model."): value.float() for name, value in load_file(_weights(directory)).items()}
    state: dict[str, Tensor] = {name: value for name, value in stored.items() if ".experts." not in name}
    for layer in range(net.config.num_hidden_layers):
        prefix = f"layers.{layer}.mlp."
        experts = range(net.config.num_experts)
        gate, up, down = (
            [stored[f"{prefix}experts.{expert}.{part}_proj.weight"] for expert in experts]
            for part in ("gate", "up", "down")
        )
        state[f"{prefix}gate_up_proj.weight"] = torch.cat([*gate, *up])
        state[f"{prefix}down_proj.weight"] = torch.cat(down, 1)
    net.load_state_dict(state)
    return net


def _save_checkpoint(net: Net, directory: Path, like: Path) -> None:
    """Write a network in bfloat16 in the standard layout.

    Args:
        net: The network.
        directory: Where to write; made if absent.
        like: A checkpoint of the same shape, whose configuration and tokenizer are copied.
    """
    if NetConfig.read(like) != net.config:
        raise ValueError(f"{like} is a checkpoint of another shape")
    directory.mkdir(parents=True, exist_ok=True)
    for name in _COPIED_FILES:
        if (like / name).is_file() and (directory / name).resolve() != (like / name).resolve():
            shutil.copyfile(like / name, directory / name)
    stored: dict[str, Tensor] = {}
    for name, value in net.state_dict().items():
        weight = value.detach().to("cpu", torch.bfloat16)
        prefix, _, part = name.rpartition(".mlp.")
        experts = net.config.num_experts
        if part == "gate_up_proj.weight":
            gate, up = weight.chunk(2)
            parts = {"gate": gate.chunk(experts), "up": up.chunk(experts)}
        elif part == "down_proj.weight":
            parts = {"down": weight.chunk(experts, 1)}
        else:
            stored[f"model.{name}"] = weight.contiguous()
            continue
        for projection, weights in parts.items():
            for expert, one in enumerate(weights):
                stored[f"model.{prefix}.mlp.experts.{expert}.{projection}_proj.weight"] = one.clone().contiguous()
    save_file(stored, _weights(directory), metadata={"format": "pt"})


def _weights(directory: Path) -> Path:
    return directory / "model.safetensors"


@dataclass(frozen=True)
class Recipe:
    """The hyperparameters of a run. The defaults are those of the bundled model's first run.

    Attributes:
        rows: Windows per step.
        window: Tokens predicted per window.
        peak_lr: Learning rate after the warm-up.
        weight_decay: AdamW's decoupled decay of every matrix.
        dropout: Share of the embedding and of each residual addition that is dropped.
        distill: Weight of the teachers' distribution in the target; the rest is the text's next token.
        balance: Weight of the loss that keeps all experts in use.
        locality: Weight of the loss that concentrates each window's calls on some experts.
        locality_target: The concentration of a window's calls (see ``Experts.route``) from which that loss is zero.
        seed: The random seed for fresh weights, windows and dropout.
    """

    rows: int = 64
    window: int = 512
    peak_lr: float = 1.5e-3
    weight_decay: float = 0.7
    dropout: float = 0.08
    distill: float = 0.5
    balance: float = 0.03
    locality: float = 0.0
    locality_target: float = 2.2
    seed: int = 0


def _blended_loss(logits: Tensor, targets: Tensor, teachers: Sequence[Tensor], distill: float) -> tuple[Tensor, Tensor]:
    """Compare a network's logits with the next tokens and with the teachers' mean distribution.

    Args:
        logits: ``[rows, tokens, vocabulary]``.
        targets: The next tokens, ``[rows, tokens]``.
        teachers: Logits of every teacher.
        distill: Weight of the teachers.

    Returns:
        The loss to minimise, and the plain cross-entropy for the log.
    """
    log_share = logits.flatten(0, 1).float().log_softmax(-1)
    plain = F.nll_loss(log_share, targets.flatten())
    if not teachers:
        return plain, plain.detach()
    share = torch.stack([teacher.flatten(0, 1).float().softmax(-1) for teacher in teachers]).mean(0)
    guided = -(share * log_share).sum(-1).mean()
    return distill * guided + (1 - distill) * plain, plain.detach()


def _routing_loss(concentration: Tensor, recipe: Recipe) -> Tensor:
    """Compute a loss that favours using all experts over the batch, but only some of them within each window.

    Args:
        concentration: Every layer's concentration over the batch and over a window, ``[layers, 2]``.
        recipe: Provides the weights of the two terms.

    Returns:
        The loss, a scalar.
    """
    batch, window = concentration.unbind(1)
    return recipe.balance * batch.mean() + recipe.locality * F.relu(recipe.locality_target - window).mean()


def _make_optimizer(net: Net, recipe: Recipe) -> torch.optim.AdamW:
    """Return AdamW that decays matrices and leaves norms alone."""
    matrices = [parameter for parameter in net.parameters() if parameter.ndim >= 2]
    norms = [parameter for parameter in net.parameters() if parameter.ndim < 2]
    groups = [{"params": matrices, "weight_decay": recipe.weight_decay}, {"params": norms, "weight_decay": 0.0}]
    return torch.optim.AdamW(groups, lr=recipe.peak_lr, betas=(0.9, 0.95), fused=True)


def _autocast(device: torch.device) -> AbstractContextManager[object]:
    """Return the context in which products run in bfloat16; a CPU without matrix units is ten times slower with it."""
    return torch.autocast(device.type, torch.bfloat16, enabled=device.type == "cuda")


@torch.no_grad()
def _validation_loss(net: Net, windows: dict[str, Tensor]) -> dict[str, float]:
    """Return the loss per token on every domain's windows, in the precision of training."""
    training = net.training
    net.eval()
    losses: dict[str, float] = {}
    for domain, rows in windows.items():
        total = 0.0
        for batch in torch.split(rows, 16):
            ids = batch.to(net.embed_tokens.weight.device)
            with _autocast(ids.device):
                logits, _ = net(ids[:, :-1])
            total += F.cross_entropy(logits.flatten(0, 1).float(), ids[:, 1:].flatten(), reduction="sum").item()
        losses[domain] = total / rows[:, 1:].numel()
    net.train(training)
    return losses


def _learning_rate(recipe: Recipe, step: int, elapsed_share: float) -> float:
    """Return the rate for a step: linear warm-up, then a cosine over the run's time."""
    cosine = 0.5 * (1 + math.cos(math.pi * min(1.0, elapsed_share)))
    return recipe.peak_lr * min(1.0, (step + 1) / _WARMUP_STEPS) * (0.99 * cosine + 0.01)


class Trainer:
    """One network in training: its optimizer, its teachers and its supply of windows."""

    def __init__(self, net: Net, teachers: Sequence[Net], sampler: BatchSampler, recipe: Recipe) -> None:
        self.net = net
        self.teachers = teachers
        self.sampler = sampler
        self.recipe = recipe
        self.optimizer = _make_optimizer(net, recipe)
        self.device = net.embed_tokens.weight.device
        compiled = self.device.type == "cuda"
        self.run_loss = torch.compile(_blended_loss, dynamic=False) if compiled else _blended_loss
        if compiled:
            for model in (net, *teachers):
                model.compile_layers()
        for teacher in teachers:
            teacher.eval().requires_grad_(False)
        net.train()

    def step(self, rate: float) -> tuple[Tensor, Tensor]:
        """Draw a batch and take one optimizer step.

        Args:
            rate: The learning rate.

        Returns:
            The batch's cross-entropy, and its routing's mean concentration over the batch and over a window, both still
            on the device.
        """
        recipe = self.recipe
        window = self.sampler.draw(recipe.rows, recipe.window + 1)
        ids = window[:, :-1]
        targets = window[:, 1:]
        with _autocast(self.device):
            with torch.no_grad():
                guides = [teacher(ids)[0] for teacher in self.teachers]
            logits, concentration = self.net(ids)
            loss, plain = self.run_loss(logits, targets, guides, recipe.distill)
        (loss + _routing_loss(concentration, recipe)).backward()  # type: ignore[no-untyped-call]
        torch.nn.utils.clip_grad_norm_(self.net.parameters(), _GRADIENT_NORM_MAX)
        for group in self.optimizer.param_groups:
            group["lr"] = rate
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=True)
        return plain, concentration.detach().mean(0)


def train(trainer: Trainer, windows: dict[str, Tensor], seconds: float, out: Path, like: Path) -> dict[str, float]:
    """Train until the time is over, writing a checkpoint at every check.

    Args:
        trainer: The network and what it learns from.
        windows: Validation windows by domain.
        seconds: Length of the run, not counting compilation.
        out: The checkpoint directory. Each checkpoint overwrites the previous one.
        like: A checkpoint of the same shape, for configuration and tokenizer.

    Returns:
        The last validation losses.
    """
    recipe = trainer.recipe
    step = 0
    logger.info("start: %s", _line(_validation_loss(trainer.net, windows)))
    trainer.step(0.0)[0].item()  # compiles; at rate zero it changes no weight
    started = checked = time.monotonic()
    while (elapsed := time.monotonic() - started) < seconds:
        plain, concentration = trainer.step(_learning_rate(recipe, step, elapsed / seconds))
        step += 1
        if step % _LOG_STEPS == 0:
            speed = step * recipe.rows * recipe.window / (time.monotonic() - started)
            batch, one = concentration.tolist()
            state = (step, elapsed, plain.item(), batch, one, speed)
            logger.info("step %d, %.0f s: loss %.3f, concentration %.2f batch, %.2f window, %.0f tokens/s", *state)
        if time.monotonic() - checked > _CHECK_SECONDS:
            _save_checkpoint(trainer.net, out, like)
            logger.info("step %d: %s", step, _line(_validation_loss(trainer.net, windows)))
            checked = time.monotonic()
    _save_checkpoint(trainer.net, out, like)
    losses = _validation_loss(trainer.net, windows)
    tokens = step * recipe.rows * recipe.window
    logger.info("end, %d steps, %.1f M tokens: %s", step, tokens / 1e6, _line(losses))
    return losses


def main(argv: Sequence[str] | None = None) -> None:
    """Run the command line.

    Args:
        argv: Arguments in place of the process's own.
    """
    parser = argparse.ArgumentParser(prog="python -m meshmoe.lab.models.bundled.train", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--corpus", type=Path, required=True, help="directory of DOMAIN.{train,val}.txt.xz")
    parser.add_argument("--teacher", type=Path, action="append", default=[], help="checkpoint; may be repeated")
    parser.add_argument("--start", type=Path, required=True, help="checkpoint to start from: its shape is the model's")
    parser.add_argument("--fresh", action="store_true", help="draw new weights, and take only the shape from --start")
    parser.add_argument("--out", type=Path, required=True, help="where the checkpoint goes")
    parser.add_argument("--minutes", type=float, required=True, help="length of the run, compilation not counted")
    parser.add_argument("--cache", type=Path, help="directory in which to keep the encoded text")
    for field in fields(Recipe):
        kind = int if isinstance(field.default, int) else float
        parser.add_argument(f"--{field.name.replace('_', '-')}", type=kind, default=field.default, help="see Recipe")
    options = parser.parse_args(argv)
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    recipe = Recipe(**{field.name: getattr(options, field.name) for field in fields(Recipe)})

    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    torch.manual_seed(recipe.seed)
    torch.set_float32_matmul_precision("high")
    net = _load_checkpoint(options.start, recipe.dropout)
    if options.fresh:
        net.initialise(torch.Generator().manual_seed(recipe.seed))
    teachers = [_load_checkpoint(directory).to(device) for directory in options.teacher]
    tokenizer = options.start / "tokenizer.json"
    sampler = BatchSampler.create(load_tokens(options.corpus, tokenizer, "train", options.cache), device, recipe.seed)
    held_out = load_tokens(options.corpus, tokenizer, "val", options.cache)
    windows = {
        domain: even_windows(held_out[domain], recipe.window + 1, _VALIDATION_WINDOWS).to(device) for domain in DOMAINS
    }
    trainer = Trainer(net.to(device), teachers, sampler, recipe)
    train(trainer, windows, 60 * options.minutes, options.out, options.start)


def _line(losses: dict[str, float]) -> str:
    return " ".join(f"{domain} {loss:.3f}" for domain, loss in losses.items())


if __name__ == "__main__":
    main()
