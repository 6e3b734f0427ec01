"""The command ``meshmoe chaos``."""

from __future__ import annotations

import itertools
import json
import logging
import shlex
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from random import Random
from typing import Any

import click
import httpx2
import psutil
import trio
from rich.console import Console

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.ids import NodeId
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.chaos.faults import START_S_MAX, Faults, Namespaces, open_namespaces
from meshmoe.lab.chaos.fork_server import open_fork_server
from meshmoe.lab.chaos.plan import KINDS, make_plan
from meshmoe.lab.chaos.report import Findings, show, timeline
from meshmoe.lab.chaos.scenario import Scenario, draw_scenario, flag_value
from meshmoe.lab.chaos.sleeps import KEEP_ALIVE, Sleeps
from meshmoe.lab.chaos.switches import Switches, write_twin
from meshmoe.lab.chaos.watch import MeshWatch, describe_leak, held_bytes
from meshmoe.lab.chaos.waves import WaveLoad
from meshmoe.lab.local_mesh import LocalMesh, LocalNode, NodeFailedError, open_local_mesh
from meshmoe.lab.workload import Workload
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.planning.topology import parse_duration

_ALONE = "alone"
"""The name of the plain node, with which all responses are compared."""

_ARITHMETIC_FLAGS = ("--weights", "--dtype", "--kv-cache-type", "--decode")
"""The flags of ``meshmoe join`` that change the output, and that the plain node therefore needs too."""

_STALL = "made no progress"
"""A part of the error that a node logs when its scheduler is stuck."""

_GROUP_S_MAX = 15.0
"""How long a run with ``--groups always`` waits for the first group before it begins."""

_RELEASE_S = 2.0
_RELEASE_S_MAX = 30.0
"""How long releases of KV blocks get to arrive after the faults, which may have lost some, and after the final wave."""

_SETTLE_S_MAX = 180.0
_WARM_S = 60.0
"""The baseline for memory and descriptors is taken after a process has served this long and filled its caches."""

_MEMORY_GROWTH_MAX = 1.5
_DESCRIPTOR_GROWTH_MAX = 64

_PLAIN_KV_TOKENS = 4096
_RUN_LOG = "chaos.log"


class PromisesBrokenError(MeshmoeError):
    """A chaos run has found a violated guarantee."""


def run_chaos(
    seed: int,
    duration: str,
    count: int,
    clients: int,
    tokens: int,
    model: Path | None,
    join: str,
    only: str | None,
    netns: bool,
    image: Path | None,
    sleeps: bool,
    switches: bool,
) -> None:
    """Run ``meshmoe chaos``; its ``--help`` describes the arguments."""
    kinds: tuple[str, ...] = ()
    if only != "none":
        kinds = tuple(only.split(",")) if only else tuple(KINDS)
    unknown = [kind for kind in kinds if kind not in KINDS]
    if unknown:
        raise click.UsageError(f"--only: there is no fault {unknown[0]!r}: there is {', '.join(KINDS)}")
    try:
        flags = shlex.split(join)
    except ValueError as error:
        raise click.UsageError(f"--join: {error}") from error
    logging.getLogger("meshmoe").addHandler(logging.NullHandler())  # silences the garbage sender's own transport
    findings = Findings(seed, parse_duration(duration), count)
    names = [f"n{number + 1}" for number in range(count)]
    scenario = draw_scenario(seed, names)
    console = Console(highlight=False)
    with open_namespaces(names) if netns else nullcontext() as spaces, _run_directory(console, findings) as directory:
        options = _Options(clients, tokens, model, flags, kinds, image, sleeps, switches)
        trio.run(_run, console, directory, findings, scenario, options, spaces)
    if findings.problems:
        raise PromisesBrokenError(f"seed {seed} broke {len(findings.problems)} promises: {findings.problems[0]}")


@dataclass(frozen=True, slots=True)
class _Options:
    """What the user has asked for. It takes precedence over the scenario."""

    clients: int
    tokens: int
    model: Path | None
    flags: list[str]
    kinds: tuple[str, ...]
    image: Path | None
    sleeps: bool
    switches: bool


async def _run(
    console: Console,
    directory: Path,
    findings: Findings,
    scenario: Scenario,
    options: _Options,
    spaces: Namespaces | None,
) -> None:
    with open_fork_server(directory / "fork-server.log") as forks:
        async with open_local_mesh(directory) as mesh:
            run = _Run(console, mesh, findings, scenario, options, spaces)
            for node in mesh.nodes.values():
                node.launch = node.launch or forks.launch
            load = await run.start()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(load.compare, run.plain)
                await run.inject_faults(load)
                if await run.check_recovery() and not load.counts["hung"]:
                    await run.check_blocks(load)
                    run.check_memory()
                load.close()
            await run.check_record(load)
    show(console, findings, load.requests)
    if options.image is not None:
        drawing = timeline(findings, list(scenario.nodes), run.faults.spans, load.requests)
        await trio.Path(options.image).write_text(drawing, encoding="utf-8")


class _Run:
    """The stages of a run, in the order of their methods. The checks add to the problems of ``findings``."""

    def __init__(
        self,
        console: Console,
        mesh: LocalMesh,
        findings: Findings,
        scenario: Scenario,
        options: _Options,
        spaces: Namespaces | None,
    ) -> None:
        self._console = console
        self._mesh = mesh
        self._findings = findings
        self._options = options
        self._rng = Random(findings.seed)
        self._began_s = float("inf")
        self._warm: dict[str, tuple[int, int, int]] = {}
        model_dir = options.model or scenario.write_model(mesh.directory / scenario.family)
        model = load_model(Checkpoint.open(model_dir))
        tokenizer = model.tokenizer
        self._workload = Workload(
            Random(self._rng.random()), lambda text: tokenizer.encode(text, add_special_tokens=False), options.tokens
        )
        console.print(f"{model_dir.name}, {scenario.layout} layout, links of {scenario.rtt_ms} ms", markup=False)
        common = ["--threads", "1", "--no-discovery"]
        groups = flag_value("--groups", options.flags)
        self._forms_groups = scenario.layout == "groups" if groups is None else groups == "always"
        self._nodes: dict[str, LocalNode] = {}
        for name, settings in scenario.nodes.items():
            flags = settings.flags(model, model_dir, options.flags)
            console.print(f"  {name}: {shlex.join(flags)}", markup=False, soft_wrap=True)
            if not self._nodes:  # The first node reads the model from disk, also after a restart.
                flags = ["--model", str(model_dir), *flags]
            shared = ["--shared-keep-alive", KEEP_ALIVE] if options.sleeps else []
            node = mesh.add(name, *common, *shared, "--links", str(mesh.directory / "links.toml"), *flags)
            if spaces is not None:
                node.prefix = spaces.command(name)
                node.listen(f"{spaces.host(name)}:0")
            self._nodes[name] = node
        plain = ["--model", str(model_dir), "--capacity", "100%", "--drafts", "off", "--kv-cache-disk", "off"]
        plain += ["--kv-cache", f"{2 * model.cache.bytes_for(_PLAIN_KV_TOKENS) // 1024}KiB"]
        for flag in (*_ARITHMETIC_FLAGS, "--kv-cache"):
            if (value := flag_value(flag, options.flags)) is not None:
                plain += [flag, value]
        self.plain = mesh.add(_ALONE, *common, *plain)
        self._watch = MeshWatch(self._nodes)
        self._sleeps = Sleeps(self._nodes, Random(findings.seed))
        twin_dir = write_twin(model_dir, mesh.directory / "twin") if options.switches else model_dir
        self._switches = Switches(self._nodes, (model_dir, twin_dir), Random(f"switches {findings.seed}"))
        faults_rng = Random(self._rng.random())
        self.faults = Faults(
            self._nodes, mesh.directory, self._watch.join_token, self._now_s, faults_rng, spaces, scenario.rtt_ms
        )

    def _now_s(self) -> float:
        return max(0.0, trio.current_time() - self._began_s)

    async def start(self) -> WaveLoad:
        """Start the nodes, wait until their placement has settled, and return the load for them."""
        mesh = self._mesh
        first, *others = self._nodes.values()
        self._console.print(f"starting {len(self._nodes)} nodes, and a plain one to compare with ...")
        first.start()
        self.plain.start()
        token = await mesh.join_token(first.name)
        for node in others:
            node.start("--peer", token)
        await mesh.wait_serving(_ALONE, timeout_s=START_S_MAX)
        await mesh.wait_serving(*self._nodes, timeout_s=START_S_MAX)
        await mesh.wait_settled(*self._nodes, timeout_s=START_S_MAX)
        if self._forms_groups:
            with suppress(NodeFailedError):  # The report says whether groups have formed.
                await first.wait_status(lambda status: bool(status["groups"]["groups"]), "in a group", _GROUP_S_MAX)
        self._watch.context_tokens_max = (await self.plain.status())["model"]["context_tokens"]
        await self._record_statuses()
        rng = Random(self._rng.random())
        return WaveLoad(self._nodes, self._watch.context_tokens, self._workload, self._now_s, rng, self.faults)

    async def _record_statuses(self) -> None:
        for name, node in self._nodes.items():
            self._watch.record(name, node.pid, await node.status(), await node.own_token())

    async def inject_faults(self, load: WaveLoad) -> None:
        """Run the load and the faults, and return when the last of both has ended."""
        findings = self._findings
        options = self._options
        plan = make_plan(findings.seed, list(self._nodes), findings.duration_s, options.kinds)
        self._console.print(f"{len(plan)} faults in {findings.duration_s:.0f} s, {options.clients} clients")
        self._began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch.run)
            nursery.start_soon(_watch_memory, self._nodes, self._warm)
            nursery.start_soon(_tell_every_minute, self._console, self._nodes, load)
            if options.sleeps:
                nursery.start_soon(self._sleeps.run)
            if options.switches:
                nursery.start_soon(self._switches.run)
            async with trio.open_nursery() as asking:
                asking.start_soon(load.run, options.clients, not options.kinds)
                await self.faults.run(plan, load.wait_for_tokens)
                await trio.sleep(max(0.0, findings.duration_s - self._now_s()))
                load.finish()
            nursery.cancel_scope.cancel()
        findings.injected = dict(self.faults.injected)
        findings.left_out = self.faults.left_out
        findings.garbage_parcels = self.faults.garbage_parcels
        findings.problems += self.faults.failures

    async def check_recovery(self) -> bool:
        """Check that all nodes serve again and that no expert is lost. Returns whether the nodes agree again."""
        findings = self._findings
        problems = findings.problems
        ended_s = max((end for _, _, end in self.faults.spans), default=self._now_s())
        ended = {name: node for name, node in self._nodes.items() if node.exit_code is not None}
        for name, node in ended.items():
            problems.append(f"{name} has ended with code {node.exit_code}: {node.last_words()}")
        if ended:
            return False
        try:
            for node in self._nodes.values():
                await node.wait_status(_has_no_switch, "done with its switch", START_S_MAX)
            if self._options.sleeps:
                await self._sleeps.wake(START_S_MAX)
            await self._mesh.wait_serving(*self._nodes, timeout_s=START_S_MAX)
            await self._mesh.wait_settled(*self._nodes, timeout_s=_SETTLE_S_MAX)
            findings.agreed_after_s = self._now_s() - ended_s
        except* (NodeFailedError, httpx2.HTTPError) as errors:
            problems.append(f"no agreement afterwards: {errors.exceptions[0]}")
        if findings.agreed_after_s is None:
            return False
        statuses: list[dict[str, Any]] = [await node.status() for node in self._nodes.values()]
        findings.lost_experts = max(s["custody"]["lost_total"] for s in statuses)
        uncovered = max(s["coverage"]["total"] - s["coverage"]["covered"] for s in statuses)
        if findings.lost_experts or uncovered:
            problems.append(f"{findings.lost_experts} experts are lost, {uncovered} have no holder")
        return True

    async def check_blocks(self, load: WaveLoad) -> None:
        """Check that every node serves a wave without faults, and that its KV blocks are free afterwards.

        A release that was lost with a connection expires only after minutes. So the blocks that a node holds for its
        peers may remain at their level before the wave.
        """
        problems = self._findings.problems
        held = await held_bytes(self._nodes, {}, _RELEASE_S) if self.faults.spans else {}
        lent_before = {name: lent_bytes for name, (_, lent_bytes) in held.items()}
        self._findings.lent_bytes = sum(lent_before.values())
        await self._record_statuses()
        for request in await load.final_wave(self._options.clients):
            if request.outcome not in ("finished", "cancelled", "wrong") and not request.is_invalid:
                problems.append(f"{request.node} does not serve afterwards: {request.outcome} {request.why}")
        for name, (used_bytes, lent_bytes) in (await held_bytes(self._nodes, lent_before, _RELEASE_S_MAX)).items():
            problems.append(describe_leak(name, used_bytes, lent_bytes, lent_before.get(name, 0)))

    def check_memory(self) -> None:
        """Check that the memory and the descriptors of the processes that have run for long have not grown."""
        findings = self._findings
        ratios = []
        increases = []
        for name, (pid, rss_bytes, descriptors) in _measure(self._nodes).items():
            warm_pid, warm_bytes, warm_descriptors = self._warm.get(name, (0, 0, 0))
            if warm_pid == pid:
                ratios.append(rss_bytes / warm_bytes)
                increases.append(descriptors - warm_descriptors)
        if not ratios:
            return
        findings.memory_growth = max(ratios)
        findings.descriptor_growth = max(increases)
        if max(ratios) > _MEMORY_GROWTH_MAX:
            findings.problems.append(f"memory grew to {max(ratios):.2f} times that of the first minute")
        if max(increases) > _DESCRIPTOR_GROWTH_MAX:
            findings.problems.append(f"{max(increases)} more descriptors are open than after the first minute")

    async def check_record(self, load: WaveLoad) -> None:
        """Check the outcomes of the requests, the nodes' logs, and that the paths that the user asked for have run."""
        findings = self._findings
        problems = findings.problems
        findings.compared = load.compared
        findings.groups = await self._watch.groups()
        findings.reached = self._watch.reached()
        if self._options.sleeps:
            findings.reached["sleeps"] = self._sleeps.count
            if not findings.reached["sleeps"]:
                problems.append("the model has never slept, in spite of --sleep")
        if self._options.switches:
            findings.reached["switches"] = self._switches.count
            if not self._switches.count:
                problems.append("no switch has succeeded, in spite of --switch")
        problems[:0] = _bad_requests(load)
        if flag_value("--groups", self._options.flags) == "always" and not any(findings.groups.waited_s.values()):
            problems.append("no group has computed anything, in spite of --groups always")
        for name in (*self._nodes, _ALONE):
            problems += _log_problems(name, self._mesh.nodes[NodeId(name)].log_path.read_text("utf-8", "replace"))
        if problems:
            await trio.Path(self._mesh.directory / _RUN_LOG).write_text(self._run_log(load), "utf-8")

    def _run_log(self, load: WaveLoad) -> str:
        """List the faults and the requests by the time of day, as the nodes' logs do. Bad requests have their body."""
        events = [(began_s, f"{fault.kind} {fault.node}") for fault, began_s, _ in self.faults.spans]
        events += [(ended_s, f"{fault.kind} {fault.node} has ended") for fault, _, ended_s in self.faults.spans]
        for request in load.requests:
            took = f"after {len(request.response.token_ids)} tokens and {request.ended_s - request.began_s:.2f} s"
            text = f"request to {request.node}: {request.outcome} {took} {request.why}{request.waits}"
            if request.body and request.outcome in ("wrong", "hung", "failed"):
                text += f" {json.dumps(request.body)}"
            events.append((request.began_s, text))
        began = datetime.now() - timedelta(seconds=self._now_s())
        return "".join(f"{began + timedelta(seconds=at_s):%H:%M:%S.%f} {text}\n" for at_s, text in sorted(events))


@contextmanager
def _run_directory(console: Console, findings: Findings) -> Iterator[Path]:
    """Provide a temporary directory for the nodes. If the run fails, keep their logs, but not their weights or keys."""
    with tempfile.TemporaryDirectory(prefix="mm-", ignore_cleanup_errors=True) as directory:
        failed = True
        try:
            yield Path(directory)
            failed = bool(findings.problems)
        finally:
            if failed and (logs := sorted(Path(directory).glob("*/node.log"))):
                kept = Path(tempfile.mkdtemp(prefix=f"meshmoe-chaos-{findings.seed}-"))
                for log in logs:
                    shutil.copyfile(log, kept / f"{log.parent.name}.log")
                with suppress(FileNotFoundError):
                    shutil.copy(Path(directory, _RUN_LOG), kept)
                console.print(f"the nodes' logs are kept in {kept}", markup=False, soft_wrap=True)


async def _watch_memory(nodes: dict[str, LocalNode], warm: dict[str, tuple[int, int, int]]) -> None:
    """Measure every process once it has served for `_WARM_S`; a restarted node is measured anew."""
    serving_since_s: dict[int, float] = {}
    while True:
        for name, node in nodes.items():
            if node.exit_code is not None or warm.get(name, (0, 0, 0))[0] == node.pid:
                continue
            with trio.move_on_after(2.0), suppress(httpx2.HTTPError):
                status = await node.status()
                if status["serving"]["ready"]:
                    since_s = serving_since_s.setdefault(node.pid, trio.current_time())
                    if trio.current_time() - since_s >= _WARM_S:
                        warm.update(_measure({name: node}))
        await trio.sleep(2.0)


async def _tell_every_minute(console: Console, nodes: dict[str, LocalNode], load: WaveLoad) -> None:
    for minute in itertools.count(1):
        await trio.sleep(60.0)
        parts = [f"minute {minute}: {len(load.requests)} requests"]
        for name, node in nodes.items():
            with suppress(psutil.Error):
                process = psutil.Process(node.pid)
                memory = process.memory_full_info()
                times = process.cpu_times()
                parts.append(
                    f"{name} {getattr(memory, 'pss', memory.uss) / (1 << 20):.1f} MiB, {process.num_fds()} files, "
                    f"{process.num_threads()} threads, {times.user + times.system:.0f} s"
                )
        console.print("; ".join(parts), soft_wrap=True)


def _has_no_switch(status: dict[str, Any]) -> bool:
    return status["switch"] is None or status["switch"]["stage"] in ("held", "refused", "reverted")


def _measure(nodes: dict[str, LocalNode]) -> dict[str, tuple[int, int, int]]:
    """Return the process id, resident bytes and open descriptors of each running node."""
    found = {}
    for name, node in nodes.items():
        if node.exit_code is None:
            process = psutil.Process(node.pid)
            found[name] = (node.pid, process.memory_info().rss, process.num_fds())
    return found


def _log_problems(name: str, log: str) -> list[str]:
    """Return one message if a node has logged a traceback, and one if it has logged a stall."""
    problems = [f"{name} has logged a traceback"] if "Traceback (most recent call" in log else []
    stalls = [line for line in log.splitlines() if _STALL in line]
    return problems + [f"{name} has stalled: {line}" for line in stalls[:1]]


def _bad_requests(load: WaveLoad) -> list[str]:
    """Return one message for each violated guarantee about requests."""
    problems = []
    for outcome in ("wrong", "hung"):
        if load.counts[outcome]:
            first = next(r for r in load.requests if r.outcome == outcome)
            problems.append(
                f"{load.counts[outcome]} requests {outcome}, the first on {first.node} at {first.began_s:.0f} s"
            )
    if errors := load.unexplained_errors():
        problems.append(f"{len(errors)} requests ended with an error that no fault explains, such as {errors[0].why}")
    if load.problems:
        problems.append(f"the plain node could not repeat {len(load.problems)} requests: {load.problems[0]}")
    if not load.counts["finished"]:
        problems.append("no request has finished")
    silent = [r for r in load.requests if r.outcome in ("refused", "failed") and len(r.why) < 20]
    if silent:
        problems.append(f"{len(silent)} requests failed without a clear error, the first with {silent[0].why!r}")
    return problems
