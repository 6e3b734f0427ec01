"""``meshmoe bench draft-model``: decoding with a draft model on real nodes, against one node without drafts."""

from __future__ import annotations

import os
import random
import shlex
import tempfile
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import cycle, islice
from pathlib import Path

import click
import msgspec
import psutil
import trio
from msgspec.structs import replace

from meshmoe.core.errors import ConfigError
from meshmoe.core.files import cache_dir
from meshmoe.engine.speculative import parse_draft_mode
from meshmoe.lab.bench.meshes.chain import HOLDING, ROUTES_S, chain_parts, start_chain, warm_up
from meshmoe.lab.bench.openai_stream import ServerAddress, ServerError, StreamedAnswer, ask, node_server
from meshmoe.lab.bench.turns import Progress
from meshmoe.lab.emulation import replay_drafter
from meshmoe.lab.local_mesh import open_local_mesh
from meshmoe.library.needs import placement_sizes
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.tokenizer import load_tokenizer
from meshmoe.planning.topology import LINK_PRESETS

PROMPTS = {
    "code": ("Write a Python function that merges two sorted lists, with tests.", "Implement a linked list in C."),
    "prose": ("Explain to a child why the sky is blue.", "Write a short story about a lighthouse keeper."),
}

_PLAIN_TOKENS = 40
"""Tokens per prompt for a single request without drafts, whose speed does not depend on the text."""

_REPLAY_TEMPERATURE = 100.0
"""Random weights repeat one token at temperature 0, and all rows of a step would then share their experts."""

_QUEUEING_TOKENS = 64
_QUEUEING_S = 0.05

Prompt = tuple[str, int, list[int]]
"""A prompt's kind, its index among the `PROMPTS` of that kind, and its tokens."""


@dataclass(frozen=True, slots=True)
class Trial:
    """The options of ``meshmoe bench draft-model``. Its ``--help`` describes them."""

    model: Path
    draft_model: Path | None
    replay_share: float | None
    nodes: int
    link: str | None
    join: str
    compare: tuple[str, ...]
    modes: tuple[str, ...]
    streams: int
    max_tokens: int
    turns: int


@dataclass(slots=True)
class _Entrant:
    """A mesh in one mode of speculative decoding, with its answers and their timed part, by kind of text."""

    server: ServerAddress
    answers: dict[str, list[StreamedAnswer]] = field(default_factory=dict)
    seconds: dict[str, float] = field(default_factory=dict)
    tokens: dict[str, int] = field(default_factory=dict)

    async def run(self, kind: str, prompts: Sequence[list[int]], max_tokens: int) -> None:
        """Send prompts at once. Only decoding is timed, because prefills interleave by chance."""
        answers = [StreamedAnswer(0.0) for _ in prompts]
        async with trio.open_nursery() as nursery:
            if len(prompts) > 1:  # They queue behind another prefill and then start together, instead of one by one.
                nursery.start_soon(ask, self.server, random.choices(prompts[0], k=_QUEUEING_TOKENS), 1)
                await trio.sleep(_QUEUEING_S)
            for prompt, answer in zip(prompts, answers, strict=True):
                nursery.start_soon(ask, self.server, prompt, max_tokens, answer)
        if error := next((answer.error for answer in answers if answer.error), ""):
            raise ServerError(f"{self.server.name}: {error}")
        if len(answers) == 1:  # the node's own figures, which no delay of this client distorts
            tokens = answers[0].report["decode_tokens"]
            took_s = answers[0].report["decode_s"]
        else:
            tokens, took_s = _together(answers)
        self.answers.setdefault(kind, []).extend(answers)
        self.seconds[kind] = self.seconds.get(kind, 0.0) + took_s
        self.tokens[kind] = self.tokens.get(kind, 0) + tokens

    def total(self, kind: str, name: str) -> int:
        """Return the sum of a counter over the answers of a kind."""
        return sum(int(answer.report[name]) for answer in self.answers[kind])

    def tokens_per_s(self, kind: str) -> float:
        """Return the decode throughput for a kind of text."""
        return self.tokens[kind] / self.seconds[kind]


def _together(answers: Sequence[StreamedAnswer]) -> tuple[int, float]:
    """Return the tokens and the seconds of the period in which all requests decoded."""
    began_s = max(one.arrivals_s[0] for one in answers)
    ended_s = min(one.arrivals_s[-1] for one in answers)
    if ended_s <= began_s:
        raise ServerError("one request ended before all had begun: raise --max-tokens")
    return sum(began_s < at_s <= ended_s for one in answers for at_s in one.arrivals_s), ended_s - began_s


def run_draft_model(trial: Trial) -> None:
    """Run the benchmark and print its table.

    Raises:
        ConfigError: The options do not fit together.
    """
    if (trial.draft_model is None) == (trial.replay_share is None):
        raise ConfigError("give either --draft-model or --replay")
    if trial.replay_share is not None and trial.streams > 1:
        raise ConfigError("--replay drafts for one request at a time: omit --streams")
    if trial.link not in (None, *LINK_PRESETS):
        raise ConfigError(f"--link: {trial.link!r} is unknown: use {', '.join(LINK_PRESETS)}")
    for mode in trial.modes:
        parse_draft_mode(mode)
    with tempfile.TemporaryDirectory(prefix="mm-", ignore_cleanup_errors=True) as directory:
        entrants = trio.run(_measure, trial, Path(directory))
    click.echo(_draft_table(entrants))
    if trial.replay_share is not None:
        click.echo(
            f"\nNo draft model: recorded hits were replayed, at {trial.replay_share:.0%} of a token's time each."
        )
    click.echo(f"\nload of this machine: {', '.join(f'{one:.1f}' for one in psutil.getloadavg())}")


async def _measure(trial: Trial, directory: Path) -> list[_Entrant]:
    began_s = trio.current_time()

    def tell(words: str) -> None:
        click.echo(f"{trio.current_time() - began_s:5.1f} s  {words}", err=True)

    checkpoint = Checkpoint.open(trial.model, cache_dir=cache_dir())
    script = directory / "script.json"
    checkpoint.manifest(cache_dir=cache_dir())  # cached here so that each mesh's first node need not compute it
    os.environ[replay_drafter.SCRIPT_VARIABLE] = str(script)
    prompts = _prompts(checkpoint)
    async with AsyncExitStack() as stack:
        entrants = await _start(stack, trial, checkpoint, directory, tell)
        together = [ids for _, _, ids in islice(cycle(prompts), trial.streams)]
        if trial.streams > 1:
            for entrant in entrants:  # fills the prefix cache for all modes alike
                for _, _, ids in prompts:
                    await ask(entrant.server, ids, 1)
        for turn in range(trial.turns):
            if trial.streams > 1:
                for entrant in entrants[:: -1 if turn % 2 else 1]:
                    await entrant.run(f"{trial.streams} requests", together, trial.max_tokens)
            if trial.streams == 1:
                for prompt in prompts:
                    await _take_turn(trial, entrants, prompt, script)
            tell(f"turn {turn + 1} is done")
    return entrants


async def _take_turn(trial: Trial, entrants: Sequence[_Entrant], prompt: Prompt, script: Path) -> None:
    """Let each entrant answer one prompt. The first one's answer becomes the script of a replay."""
    kind, index, ids = prompt
    for entrant in entrants:
        writes_script = trial.replay_share is not None and entrant is entrants[0]
        is_short = entrant.server.drafts == "off" and not writes_script
        await entrant.run(kind, [ids], min(_PLAIN_TOKENS, trial.max_tokens) if is_short else trial.max_tokens)
        if writes_script:
            token_s = (trial.replay_share or 0.0) / entrant.tokens_per_s(kind)
            tokens = entrant.answers[kind][-1].ids
            hits = replay_drafter.HITS[kind][index]
            await trio.Path(script).write_bytes(
                msgspec.json.encode(replay_drafter.Script(len(ids), tokens, hits, token_s))
            )


async def _start(
    stack: AsyncExitStack, trial: Trial, checkpoint: Checkpoint, directory: Path, tell: Progress
) -> list[_Entrant]:
    """Start the meshes. The first entrant is one node without drafts."""
    sizes = placement_sizes(checkpoint)
    replays = trial.replay_share is not None
    flags = ["--model", str(trial.model), "--draft-model", str(trial.draft_model or trial.model), "--threads", "1"]
    flags += ["--kv-cache-disk", "off", "--groups", "off", *shlex.split(trial.join)]
    topology = directory / "links.toml"
    names = "".join(f"[nodes.node-{at + 1}]\n" for at in range(trial.nodes))
    await trio.Path(topology).write_text(f'[default_link]\npreset = "{trial.link}"\n{names}', encoding="utf-8")
    meshes = {}
    for at, key in enumerate(dict.fromkeys([(1, ""), *((trial.nodes, more) for more in ("", *trial.compare))])):
        (directory / str(at)).mkdir()
        meshes[key] = await stack.enter_async_context(open_local_mesh(directory / str(at)))
    async with trio.open_nursery() as nursery:
        for (count, more), mesh in meshes.items():
            own = [*flags, *shlex.split(more), *(["--links", str(topology)] if count > 1 and trial.link else [])]
            parts = chain_parts(sizes, count, "layers")
            module = replay_drafter.__name__ if replays else HOLDING
            nursery.start_soon(partial(start_chain, pinned=True), mesh, sizes, parts, own, tell, module)
    entrants = []
    for at, ((count, more), mesh) in enumerate(meshes.items()):
        home = next(iter(mesh.nodes.values()))
        serving = (await home.status())["serving"]
        if not serving["draft_model"]:
            raise ConfigError(serving["draft_warning"])
        await warm_up(home, ROUTES_S)
        name = "one node" if count == 1 else f"{count} nodes on {trial.link or 'loopback'}"
        server = replace(
            node_server(f"{name} {more}".strip(), home.socket_path), temperature=replays * _REPLAY_TEMPERATURE
        )
        baseline = ["off"] if at == 0 else []
        compared = list(trial.modes) if count == trial.nodes else []
        modes = dict.fromkeys(baseline + compared)
        entrants += [_Entrant(replace(server, drafts=mode)) for mode in modes]
    return entrants


def _prompts(checkpoint: Checkpoint) -> list[Prompt]:
    """Tokenize the prompts, with the model's chat template if it has one. The kinds alternate."""
    tokenizer = load_tokenizer(checkpoint.directory)
    found = list[Prompt]()
    for index in range(2):
        for kind, texts in PROMPTS.items():
            text = texts[index]
            if tokenizer.chat_template:
                chat = [{"role": "user", "content": text}]
                text = tokenizer.apply_chat_template(chat, add_generation_prompt=True, tokenize=False)
            found.append((kind, index, tokenizer(text, add_special_tokens=False).input_ids))
    return found


def _draft_table(entrants: Sequence[_Entrant]) -> str:
    """Format the results as a Markdown table. The first entrant is the baseline."""
    lines = ["| mesh | drafts | text | tok/s | ratio | tokens/step | drafts accepted | tokens |", "|---" * 8 + "|"]
    for one in entrants:
        for kind, answers in one.answers.items():
            drafted = one.total(kind, "drafted_tokens")
            rate = one.tokens_per_s(kind)
            pairs = zip(answers, entrants[0].answers[kind], strict=True)
            is_same = all(a == b for ours, plain in pairs for a, b in zip(ours.ids, plain.ids, strict=False))
            lines.append(
                f"| {one.server.name} | {one.server.drafts} | {kind} | {rate:.2f} "
                f"| {rate / entrants[0].tokens_per_s(kind):.2f} "
                f"| {one.total(kind, 'decode_tokens') / one.total(kind, 'decode_steps'):.2f} "
                f"| {one.total(kind, 'accepted_tokens')} of {drafted} | {'the same' if is_same else 'DIFFERENT'} |"
            )
    return "\n".join(lines)
