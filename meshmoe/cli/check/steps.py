"""Runs the steps of ``meshmoe check`` within its time, whatever becomes of each."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Literal

import trio
from rich.console import Console

from meshmoe.cli.check import answers, hardware, perplexity
from meshmoe.cli.check.report import Report
from meshmoe.cli.check.subject import Subject, temporary_nodes
from meshmoe.cli.doctor import Finding, anonymous_machine_findings
from meshmoe.cli.progress import Step, showing
from meshmoe.cli.progress import steps as starting_steps
from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.units import format_size
from meshmoe.status.schema import NodeStatus

STEPS = ("perplexity", "speed", "bits", "facts", "chat", "tools", "schema", "image", "copying", "recall")

_RECALL_SHARE = 0.25
"""The share of the remaining time that is planned for the long prompt. Its later tokens are slower than the timed
ones, a wrong answer repeats it, and the comparison with the CPU follows."""

_INEXACT = "bits differ from the CPU's"
"""What a node says of a GPU that has failed its self-test."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    """What to check.

    Attributes:
        name: The model's name, without any directory. For a running node, it is that in its API.
        files: The value of ``--model`` that selects its files; None if this machine does not have all of them.
        socket_path: The running node to test; None to start temporary ones.
        nodes: The number of temporary nodes.
        flags: Their flags of ``meshmoe join``.
        text: The user's text, if any.
        chunks: The most chunks of that text to score.
        is_base: Whether the user says that the model cannot chat.
        steps: The steps to run, of `STEPS`.
        recall_tokens: The length of the long prompt; None to fit it to the time.
        limit_s: The time for everything.
    """

    name: str
    files: str | None
    socket_path: Path | None
    nodes: int
    flags: Sequence[str]
    text: str | None
    chunks: int
    is_base: bool
    steps: Collection[str]
    recall_tokens: int | None
    limit_s: float

    @property
    def context_flags(self) -> list[str]:
        """The flags that leave the weights all memory of a temporary node but what the longest prompt needs."""
        return ["--context", str(2 * max(answers.RECALL_TOKENS_MAX, self.recall_tokens or 0))]


class Checker:
    """Carries out a plan, and shows its progress on a console."""

    def __init__(self, plan: Plan, report: Report, console: Console) -> None:
        self._plan = plan
        self._report = report
        self._console = console
        self._show: Callable[[list[Step]], None] = lambda _: None
        self._deadline_s = 0.0
        self._has_gpu = False
        self._subject: Subject | None = None
        self._sample: hardware.Sample | None = None
        self._where = ""
        """What has computed the sample; empty if that was one CPU."""
        self._dtype_flags = list[str]()

    async def run(self) -> None:
        """Run all steps. Raises `ConfigError` if the user's text is too short."""
        self._deadline_s = trio.current_time() + self._plan.limit_s
        for finding in anonymous_machine_findings():
            self._has_gpu |= finding.what == "gpu" and not finding.text.startswith("none")
            finding.advice = self._report.anonymous(finding.advice)
            self._report.add(finding)
        async with AsyncExitStack() as nodes:
            await self._step("model", partial(self._open, nodes))
            if self._subject is not None:
                await self._test(self._subject)
        if self._sample is not None:  # Temporary nodes have ended, and have left their memory to the CPU's.
            await self._step("bits", partial(self._compare, self._sample))
        if left_out := [name for name in STEPS if name not in self._plan.steps]:
            self._report.add(Finding("steps", "note", f"not judged, because of --only: {', '.join(left_out)}"))

    async def _test(self, subject: Subject) -> None:
        if self._plan.text is not None:
            await self._step("your text", partial(self._perplexity, subject, self._plan.text))
        steps: dict[str, Callable[[Subject], Awaitable[Finding]]] = {
            "perplexity": self._perplexity,
            "speed": hardware.speed,
            "bits": self._take_sample,
            "facts": answers.facts,
            "chat": answers.chat,
            "tools": answers.tool_call,
            "schema": answers.json_schema,
            "image": answers.image,
            "copying": self._copying,
            "recall": self._recall,
        }
        for name in STEPS:
            if name in self._plan.steps:
                await self._step(name, partial(steps[name], subject))

    async def _step(self, what: str, step: Callable[[], Awaitable[Finding]]) -> None:
        finding = None
        with showing(self._console) as self._show, trio.move_on_at(self._deadline_s):
            self._show([Step(f"checking: {what}")])
            try:
                await trio.lowlevel.checkpoint()
                finding = await step()
            except ConfigError:
                raise
            except MeshmoeError as error:
                finding = Finding(what, "fail", self._report.anonymous(error))
        if finding is None:
            self._report.is_complete = False
        self._report.add(finding or Finding(what, "note", "not judged: time ran out"))

    def _show_start(self, status: NodeStatus) -> None:
        self._show(starting_steps(status))

    async def _open(self, nodes: AsyncExitStack) -> Finding:
        """Find or start the node under test, and describe its model."""
        plan = self._plan
        if plan.socket_path is None:
            assert plan.files is not None
            subject = await nodes.enter_async_context(
                temporary_nodes(plan.files, plan.nodes, [*plan.flags, *plan.context_flags], self._show_start)
            )
        else:
            subject = Subject(plan.socket_path, plan.name)
        status = await subject.status()
        self._report.hide(peer.node for peer in status.peers)
        await subject.describe()
        if plan.is_base:
            subject.template = ""
            subject.abilities = []
        await subject.complete("a", 1)  # A node that cannot serve fails here, and not in every step.
        self._subject = subject
        words = [plan.name, subject.family]
        model = status.model
        if model is not None and subject.name in ("default", model.name):
            words += ["/".join(model.formats), format_size(model.trunk_bytes + model.expert_bytes_total)]
            words.append(f"digest {model.digest[:12]}")
        return Finding("model", "ok", ", ".join(filter(None, words)))

    async def _perplexity(self, subject: Subject, text: str | None = None) -> Finding:
        if subject.context_tokens <= perplexity.CHUNK_TOKENS:
            return _short_context("perplexity", subject)

        def show(done: int, total: int) -> None:
            self._show([Step("checking: perplexity", done, total, f"{done} of {total} chunks")])

        if text is None:
            found = await perplexity.measure(subject, perplexity.bundled_text(), perplexity.BUNDLED_CHUNKS, show)
        else:
            found = await perplexity.measure(subject, text, self._plan.chunks, show)
        self._report.figures["perplexity" if text is None else "text_perplexity"] = found.value
        return perplexity.judged(subject, found, is_bundled=text is None)

    async def _copying(self, subject: Subject) -> Finding:
        if subject.context_tokens < answers.RECALL_TOKENS_MIN:
            return _short_context("copying", subject)
        return await answers.copying(subject)

    async def _recall(self, subject: Subject) -> Finding:
        room_tokens = subject.context_tokens - answers.RECALL_SPARE_TOKENS
        if room_tokens < answers.RECALL_TOKENS_MIN:
            return _short_context("recall", subject)
        timely_tokens = _RECALL_SHARE * (self._deadline_s - trio.current_time()) * subject.prefill_tokens_per_s
        tokens = min(answers.RECALL_TOKENS_MAX, max(answers.RECALL_TOKENS_MIN, int(timely_tokens)))
        return await answers.recall(subject, min(room_tokens, self._plan.recall_tokens or tokens))

    async def _take_sample(self, subject: Subject) -> Finding:
        """Record the bits for `_compare`, and say what has computed them."""
        subject.has_used_peers = False
        self._sample = await hardware.sample(subject)
        status = await subject.status()
        alive = [peer for peer in status.peers if peer.state == "alive"]
        model = status.model
        if model is not None and subject.name in ("default", model.name):
            self._dtype_flags = ["--dtype", model.dtype]
            gpu = "" if status.gpu is None else status.gpu.name
        else:
            gpu = "this machine's GPU or CPU" if self._has_gpu else ""
        if subject.has_used_peers:
            devices = ", ".join(sorted(peer.gpu_name or "CPU" for peer in alive))
            self._where = f"a mesh of {len(alive)} nodes ({devices})"
        else:
            self._where = gpu
        kind = "temporary nodes" if self._plan.socket_path is None else "the running node"
        words = f"tested {self._where or 'one CPU'}, through {kind}"
        if status.gpu_warning:
            state: Literal["fail", "note"] = "fail" if _INEXACT in status.gpu_warning else "note"
            return Finding("nodes", state, words, self._report.anonymous(status.gpu_warning))
        if len(alive) > 1 and not subject.has_used_peers:
            return Finding("nodes", "note", words, "the other nodes are not judged: they had no part in this request")
        return Finding("nodes", "ok", words)

    async def _compare(self, sample: hardware.Sample) -> Finding:
        if not self._where:
            advice = "`--nodes 2` tests a mesh on this machine"
            return Finding("bits", "note", "not judged: one CPU has computed everything", advice)
        if self._plan.files is None:
            advice = "run the check on a machine that has them"
            return Finding("bits", "note", "not judged: this machine lacks the model's files", advice)
        flags = ["--device", "cpu", *self._dtype_flags, *sample.rounding_flags, *self._plan.context_flags]
        try:
            async with temporary_nodes(self._plan.files, 1, flags, self._show_start) as on_cpu:
                self._show([Step("checking: bits")])
                return hardware.compared(self._where, sample, await hardware.sample(on_cpu))
        except MeshmoeError as error:
            words = "not judged: this machine's CPU cannot run the model alone"
            return Finding("bits", "note", words, self._report.anonymous(error))


def _short_context(what: str, subject: Subject) -> Finding:
    return Finding(what, "note", f"not judged: the context has only {subject.context_tokens} tokens")
