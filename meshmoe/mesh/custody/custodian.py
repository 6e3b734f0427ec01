"""The policy of custody: which claims to mint, to ask about, and to repair; which experts to load and to drop.

`Custodian.review` decides about one expert, and is called whenever something about it may have changed. The custody
rule limits what it may do. Its policy is meant to reach these goals from any state, even while views disagree:

- **Every slot filled.** A slot is vacant once it has had no claim of a staying node for a grace period. The candidates
  to fill it have one order (`_candidates`): nodes where the expert is resident, then guardians, then all others, each
  group in the order of succession. The first start at once and each later one waits longer, so that not every node
  loads the same expert, yet a failed successor does not leave the slot vacant.
- **Claims where the plan has them.** A guardian that is no custodian fetches the expert, and then mints a greater claim
  in the slot of a custodian that is no guardian. It asks no one first; the overtaken node finds out through gossip.
- **One claim per slot.** Where several stand, the lesser ones query the greatest and are released. A node that asks
  because of an outdated view gets a negative answer.
- **No more slots than capacity allows.** When only one is wanted, the custodian of the higher slot queries that of the
  lower. A leaving node queries any custodian.
- **Nothing unwanted.** Unclaimed resident experts that placement does not want are dropped, but not while a slot is
  vacant in our view. They are also evicted when custody needs their memory.

So a node leaves by announcing it: its slots count as vacant, the others fill them, and it waits (`HandingOver`).

Invariant S3: nothing is loaded without memory reserved for it, except by a node that can page experts from its disk.
"""

from __future__ import annotations

import math
import zlib
from collections import Counter, OrderedDict
from collections.abc import Iterable
from functools import partial
from itertools import chain

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.mesh.custody.context import NEVER_S, Context, succession
from meshmoe.mesh.custody.events import Adopted, Drop, Found, HandOverEnded, HandOverProgress, Lost, Released
from meshmoe.mesh.custody.intake import RATE_MIN_BYTES_PER_S, Intakes
from meshmoe.mesh.custody.messages import BATCH_MAX, ClaimAnswers, ClaimQuestions, Question, Standing
from meshmoe.mesh.custody.rule import AskId, Claim
from meshmoe.mesh.gossip.messages import STRANDED_MAX

type Claims = list[tuple[int, Claim]]
"""The claims on one expert, with their slots."""

LOOK_S = 1.0
"""How often a leaving node checks whether it is waiting in vain."""

_EXPERT_COST_BYTES = 200_000
"""Fetching and claiming a tiny expert takes about as long as this many bytes take on a slow link."""


class Custodian:
    """Applies the custody policy to each expert, for one custody machine."""

    def __init__(self, context: Context, intakes: Intakes, questions: Questions) -> None:
        self._context = context
        self._intakes = intakes
        self._questions = questions
        self._vacant_since_s: dict[ExpertId, float] = {}
        self._vacant_bytes = 0
        self._smallest_bytes = min(context.expert_bytes.values(), default=0)
        self._largest_bytes = max(context.expert_bytes.values(), default=0)
        self.to_take_over: dict[ExpertId, float] = {}
        """Experts that this node should take over from others, and since when."""
        self.taken_over: Counter[ExpertId] = Counter()
        """How often each expert was taken over since the guardians last changed."""
        # These four are queues. A plain dict takes time to skip the keys that were removed from its front.
        self._vacancies = OrderedDict[ExpertId, None]()
        """Vacancies that we should fill, which wait for memory or for a free intake."""
        self._neglected = OrderedDict[ExpertId, None]()
        """Vacancies that the candidates before us have not filled in time. Ours go first, as they may only be slow."""
        self._takeovers = OrderedDict[ExpertId, None]()
        """Experts that we should take over, which wait likewise."""
        self._awaited = OrderedDict[ExpertId, None]()
        """Wanted experts that are not resident, most wanted first. Scanning all wanted ones takes a millisecond."""
        self._needed: dict[ExpertId, None] = {}
        """See `Need`."""
        self._unmet: dict[ExpertId, None] = {}
        """Those of them that are not resident. A starting node needs thousands, and scans these after every event."""
        self._lost: set[ExpertId] = set()
        self._dropping: set[ExpertId] = set()
        self._damaged: set[ExpertId] = set()
        """Residents whose file is lost. They are dropped as soon as they can be fetched again."""

    def review(self, expert: ExpertId) -> None:
        """Decide what to do about one expert."""
        context = self._context
        if expert in self._damaged and self._has_source(expert):
            self._drop(expert)
        record = context.book[expert]
        self._dequeue(expert)
        misplaced_since_s = self.to_take_over.pop(expert, context.now)
        if record.resident or expert not in context.wants:
            self._awaited.pop(expert, None)
        else:
            self._awaited[expert] = None
        if record.resident:
            self._unmet.pop(expert, None)
        elif expert in self._needed:
            self._unmet[expert] = None
        claims = context.survey.claims(expert)
        for slot, claim in claims:
            context.book.see(expert, slot, claim)
        staying = [(slot, claim) for slot, claim in claims if not context.survey.is_leaving(claim.node)]
        if record.claim is not None:
            self._filled(expert)
            self._question(expert, record.slot, record.claim, staying)
            return
        if context.leaving:
            self._intakes.cancel(expert)  # a leaving node keeps computing only what it already holds
            return
        missing = context.plan.slots(expert) - len({slot for slot, _ in staying})
        if missing > 0:
            # A leaving node's slot is certainly vacant; another claim may just not have arrived yet.
            grace_s = context.config.grace_s if len(staying) == len(claims) else 0.0
            self._repair(expert, staying, missing, grace_s)
            return
        self._filled(expert)
        if self._take_over(expert, staying, misplaced_since_s) or expert in context.wants or expert in self._needed:
            return
        if expert in self._intakes:
            self._intakes.cancel(expert)
        elif record.resident:
            self._drop(expert)

    def want(self, experts: Iterable[ExpertId]) -> None:
        """Replace the experts that placement wants here, most wanted first."""
        context = self._context
        wants = {expert: place for place, expert in enumerate(experts) if expert in context.book}
        context.agenda.add(context.wants.keys() ^ wants.keys())
        context.wants = wants if not context.leaving else {}
        self._awaited = OrderedDict.fromkeys(expert for expert in context.wants if not context.book[expert].resident)

    def need(self, experts: Iterable[ExpertId]) -> None:
        """Replace the experts that requests need here."""
        needed = dict.fromkeys(expert for expert in experts if expert in self._context.book)
        self._context.agenda.add(self._needed.keys() - needed.keys())
        self._needed = needed
        self._unmet = dict.fromkeys(expert for expert in needed if not self._context.book[expert].resident)

    def damaged(self, expert: ExpertId, *, is_usable: bool) -> None:
        """See `UnitDamaged`."""
        context = self._context
        if not context.book[expert].resident:
            return
        context.book.forfeit(expert)
        context.unsynced.add(expert)
        context.agenda.add([expert])
        self._damaged.add(expert)
        if not is_usable:
            self._drop(expert)

    def dropped(self, expert: ExpertId) -> None:
        """The memory of a dropped expert is free."""
        self._dropping.discard(expert)
        self._context.memory.free(expert)
        self._context.memory.admit_paged(self._context.wants)
        self._context.agenda.add([expert])

    # -- starting intakes ------------------------------------------------------------

    def start_intakes(self) -> None:
        """Start the intakes that fit in memory: vacancies, then takeovers, then what placement wants.

        Only the first two evict replicas. An expert that placement wants waits until memory is free. One that a request
        needs comes before all of these, and waits for nothing.
        """
        context = self._context
        for expert in self._unmet:
            is_absent = (expert not in context.memory or expert in self._intakes) and not context.leaving
            if is_absent and self._has_source(expert) and self._intakes.resting_until_s(expert) <= context.now:
                self._intakes.start(expert, may_page=True, urgent=True)
        queues = self._vacancies, self._neglected, self._takeovers
        for_custody = sum(map(len, queues))
        wanted = () if self._vacancies or self._neglected else self._awaited
        too_large_bytes = 1 << 62
        started = []
        for place, expert in enumerate(chain(*queues, wanted)):
            if self._has_enough_intakes(expert) or too_large_bytes <= self._smallest_bytes:
                break
            if context.expert_bytes[expert] >= too_large_bytes:
                continue  # first, for there can be thousands
            if expert in self._intakes or context.book[expert].resident or not self._has_source(expert):
                continue
            ready_s = self._intakes.resting_until_s(expert)
            if ready_s > context.now:
                context.agenda.at(expert, ready_s)
            elif not self._start(expert, for_custody=place < for_custody):
                too_large_bytes = context.expert_bytes[expert]
            else:
                started.append(expert)
        for expert in started:
            self._dequeue(expert)

    def _dequeue(self, expert: ExpertId) -> None:
        for queue in (self._vacancies, self._neglected, self._takeovers):
            queue.pop(expert, None)

    def _start(self, expert: ExpertId, *, for_custody: bool) -> bool:
        """Start an intake if there is memory for it, and return whether there was."""
        # The plan fits, so an overdraft ends when the other nodes have taken over what the plan gives to them.
        is_planned = expert in self._takeovers and expert in self._context.wants
        if is_planned and self._intakes.start(expert, overdraw=True):
            return True
        if for_custody and not self._make_room(expert):
            may_page = expert in self._vacancies and self._pages(expert, self._context.me)
            return may_page and self._intakes.start(expert, may_page=True)
        return self._intakes.start(expert)

    def _pages(self, expert: ExpertId, node: NodeId) -> bool:
        """Return whether a node fills a vacancy even while it is full of experts that others are to take over.

        A guardian that maps its experts does. Any other node would have to fetch the weights only to pass them on.
        """
        context = self._context
        if node not in context.plan.guardians.get(expert, ()):
            return False
        if node == context.me:
            return context.memory.overdraft_bytes > 0
        info = context.survey.nodes[node].info
        return info is not None and info.maps

    def _has_source(self, expert: ExpertId) -> bool:
        """Return whether the weights are on this disk or on any peer."""
        survey = self._context.survey
        return expert in self._context.on_disk or bool(survey.holders(expert) or survey.disks(expert))

    def _has_enough_intakes(self, expert: ExpertId) -> bool:
        """Return whether an expert must wait for another intake to end."""
        config = self._context.config
        if expert not in self._context.on_disk:
            return len(self._intakes) >= config.intakes_max
        is_undisturbed = not self._context.survey.nodes and not self._needed
        return len(self._intakes) >= (config.lone_loads_max if is_undisturbed else config.loads_max)

    def stranded(self) -> tuple[ExpertId, ...]:
        """Return vacancies that are on this disk but do not fit in memory, and for which peers know no source."""
        context = self._context
        if len(context.on_disk) == len(context.expert_bytes) or context.survey.storers():
            return ()
        if context.memory.capacity_bytes - context.book.claimed_bytes >= self._largest_bytes:
            return ()
        waiting = (expert for expert in chain(self._vacancies, self._neglected) if self._is_full(expert, context.me))
        found = (expert for expert in waiting if expert in context.on_disk and not context.survey.holders(expert))
        return tuple(sorted(found)[:STRANDED_MAX])

    def _make_room(self, expert: ExpertId) -> bool:
        """Return whether an expert fits. If not, start dropping replicas that no node relies on."""
        context = self._context
        if expert in context.memory:
            return expert not in self._dropping
        short_bytes = context.expert_bytes[expert] - context.memory.free_bytes
        if short_bytes <= 0:
            return True
        short_bytes -= sum(context.expert_bytes[dropping] for dropping in self._dropping)
        for replica in self._replicas():
            if short_bytes <= 0:
                break
            self._drop(replica)
            short_bytes -= context.expert_bytes[replica]
        return False

    def _replicas(self) -> list[ExpertId]:
        """Return the residents that we neither claim nor are about to claim, least wanted first."""
        context = self._context
        replicas = context.book.spare
        for kept in (self._vacant_since_s, self.to_take_over, self._needed, context.memory.paged):
            replicas = replicas.difference(kept)  # unlike `- kept.keys()`, this does not scan thousands of keys
        return sorted(replicas, key=lambda expert: (-context.wants.get(expert, math.inf), expert))

    def _drop(self, expert: ExpertId) -> None:
        self._context.book.dropped(expert)
        self._damaged.discard(expert)
        self._dropping.add(expert)
        self._context.out.append(Drop(expert))

    # -- with a claim ------------------------------------------------------------

    def _question(self, expert: ExpertId, slot: int, claim: Claim, staying: Claims) -> None:
        """Query the custodians that could relieve us of our standing claim."""
        context = self._context
        rivals = [other for where, other in staying if where == slot and other > claim]
        if rivals:
            self._questions.ask(expert, slot, max(rivals))
        elif context.slots(expert) == 1:
            elsewhere = [entry for entry in staying if entry[0] < slot or (context.leaving and entry[0] != slot)]
            if elsewhere:
                self._questions.ask(expert, *min(elsewhere))

    def _mint(self, expert: ExpertId, slot: int) -> None:
        """Become custodian. An expert that is not durable yet is reviewed again when it is."""
        context = self._context
        if expert in context.unsynced:
            return
        before = max((claim for where, claim in context.survey.claims(expert) if where == slot), default=None)
        context.book.mint(expert, slot)
        context.out.append(Adopted(expert, slot, None if before is None else before.node))
        self._filled(expert)

    # -- without a claim, and the plan has one ------------------------------------------------------------

    def _take_over(self, expert: ExpertId, staying: Claims, since_s: float) -> bool:
        """Fetch and claim an expert whose custodian is no guardian, if that falls to us. Returns whether it does."""
        context = self._context
        guardians = context.plan.guardians.get(expert, ())
        misplaced = {slot for slot, _ in staying} - {slot for slot, claim in staying if claim.node in guardians}
        if context.me not in guardians or not misplaced:
            return False
        due_s = since_s + context.config.succeed_after_s * 2 ** min(10, self.taken_over[expert])
        if context.now >= due_s and context.book[expert].resident and expert not in context.unsynced:
            custodians = {claim.node for _, claim in staying}
            heirs = [node for node in guardians if node not in custodians]
            self.taken_over[expert] += 1
            self._mint(expert, sorted(misplaced)[heirs.index(context.me) % len(misplaced)])
            return True
        self.to_take_over[expert] = since_s
        if context.now < due_s:
            context.agenda.at(expert, due_s)
        elif expert not in self._intakes and not context.book[expert].resident:
            self._takeovers[expert] = None
        return True

    # -- without a claim, and a slot is vacant ------------------------------------------------------------

    def _repair(self, expert: ExpertId, staying: Claims, missing: int, grace_s: float) -> None:
        """Slots are vacant in our view: fill one if it is our turn."""
        context = self._context
        since_s = self._vacant_since_s.get(expert)
        if since_s is None:
            since_s = self._vacant_since_s[expert] = context.now
            self._vacant_bytes += context.expert_bytes[expert]
        if not self._can_be_had(expert, since_s):
            return
        candidates = self._candidates(expert, {claim.node for _, claim in staying})
        place = candidates.index(context.me)
        due_s = since_s + grace_s + self._wait_s(expert, place - missing + 1)
        if context.now < due_s:
            context.agenda.at(expert, due_s)
            if self._was_ours(expert) and not context.book[expert].resident and expert not in self._intakes:
                self._vacancies[expert] = None  # load the weights at once, and claim them when the view is complete
            return
        if context.book[expert].resident:
            filled = {slot for slot, _ in staying}
            vacant = [slot for slot in range(context.config.slots) if slot not in filled]
            self._mint(expert, vacant[place if place < missing else 0])
        elif expert not in self._intakes:
            queue = self._vacancies if place < missing or self._was_ours(expert) else self._neglected
            queue[expert] = None

    def _candidates(self, expert: ExpertId, claimants: set[NodeId]) -> list[NodeId]:
        """Return the nodes that could fill a slot, including this one, in the order in which they should."""
        context = self._context
        serving = frozenset(context.survey.capacities()) | {context.me}
        holders = context.survey.holders(expert) & serving
        if context.book[expert].resident:
            holders |= {context.me}
        guardians = context.plan.guardians.get(expert, ())
        others = list(dict.fromkeys([*guardians, *succession(expert, serving)]))
        if not claimants:  # with a claimant, the guardians have time to free memory
            others.sort(key=partial(self._is_full, expert))
        first = [node for node in guardians if node in holders]
        order = dict.fromkeys([*first, *succession(expert, holders), *others])
        return [node for node in order if node not in claimants]

    def _is_full(self, expert: ExpertId, node: NodeId) -> bool:
        """Whether a node could take an expert only after others have taken something over from it."""
        context = self._context
        if self._pages(expert, node):
            return False
        if node == context.me:
            return context.memory.capacity_bytes - context.book.claimed_bytes < context.expert_bytes[expert]
        return context.survey.unclaimed_bytes(node) < context.expert_bytes[expert]

    def _wait_s(self, expert: ExpertId, places: int) -> float:
        """How long to leave a vacancy to the ``places`` candidates before us.

        They may have as much else to repair as we see vacant, shared among all.
        """
        context = self._context
        if places <= 0 or self._was_ours(expert):
            return 0.0
        vacant_bytes = max(self._vacant_bytes, len(self._vacant_since_s) * _EXPERT_COST_BYTES)
        shared_bytes = vacant_bytes / (1 + len(context.survey.nodes))
        return (
            places * context.config.stagger_of_s(context.expert_bytes[expert])
            + shared_bytes / context.config.stagger_bytes_per_s
        )

    def _was_ours(self, expert: ExpertId) -> bool:
        """Return whether an earlier run of this node had custody of the expert, and its weights are on this disk."""
        return expert in self._context.book.restored and expert in self._context.on_disk

    def _can_be_had(self, expert: ExpertId, since_s: float) -> bool:
        """Return whether the weights have any source. Reports the expert as lost after long without one."""
        context = self._context
        if context.book[expert].resident or expert in self._intakes or self._has_source(expert):
            self._found(expert)
            return True
        lost_s = since_s + context.config.lost_after_s
        if context.now < lost_s:
            context.agenda.at(expert, lost_s)
        elif expert not in self._lost:
            self._lost.add(expert)
            context.out.append(Lost(expert))
        return False

    def _filled(self, expert: ExpertId) -> None:
        """No slot is vacant (any more), or we have done our part."""
        if self._vacant_since_s.pop(expert, None) is not None:
            self._vacant_bytes -= self._context.expert_bytes[expert]
        self._found(expert)

    def _found(self, expert: ExpertId) -> None:
        if expert in self._lost:
            self._lost.discard(expert)
            self._context.out.append(Found(expert))


class HandingOver:
    """Tracks a leave: waits for others to take over this node's experts, or reports those that no node has taken."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._total = 0
        self._done = -1
        self._progress_s = self._look_s = NEVER_S
        self._ended = False

    def begin(self) -> None:
        """Stop fetching and claiming experts. A second call changes nothing."""
        context = self._context
        if not context.leaving:
            context.leaving = True
            context.wants.clear()
            self._total = len(context.book.standing())

    def advance(self) -> None:
        """Report progress, and end the hand-over when it is complete or has stalled."""
        context = self._context
        if not context.leaving or self._ended:
            return
        standing = context.book.standing()
        done = self._total - len(standing)
        if done != self._done:
            self._done = done
            self._progress_s = context.now
            self._look_s = context.now
            context.out.append(HandOverProgress(done, self._total))
        if not standing:
            self._end({})
        elif context.now >= self._look_s:
            self._look_s = context.now + LOOK_S
            self._look(standing, waited_s=context.now - self._progress_s)

    def next_s(self) -> float:
        """When `advance` has something to do."""
        return NEVER_S if self._ended else self._look_s

    def _look(self, standing: list[ExpertId], waited_s: float) -> None:
        """Wait on for the next expert to be taken over, or give up."""
        context = self._context
        config = self._context.config
        sizes = self._context.expert_bytes
        room_bytes = max(sizes.values())
        if context.plan.missing_bytes:
            room_bytes = max(map(context.survey.unclaimed_bytes, context.survey.capacities()), default=0)
        fitting_bytes = [sizes[expert] for expert in standing if sizes[expert] <= room_bytes]
        alone = all(context.survey.is_leaving(node) for node in context.survey.nodes)
        if alone:
            patience_s = config.ask_timeout_s  # never less than a question waits for its answer: `Questions.answer`
        elif fitting_bytes:
            patience_s = config.leave_patience_s + max(fitting_bytes) / RATE_MIN_BYTES_PER_S
        else:
            patience_s = config.leave_idle_s
        if waited_s >= patience_s:
            reason = "every other node has gone or is leaving too" if alone else "nobody took it in time"
            full = "no other node has room for it"
            self._end({expert: reason if alone or sizes[expert] <= room_bytes else full for expert in standing})
        elif waited_s >= 2 * config.leave_idle_s:
            context.any_slot_will_do = True  # others may want only one slot, and so never fill ours
            context.agenda.add(standing)

    def _end(self, kept: dict[ExpertId, str]) -> None:
        self._ended = True
        self._context.out.append(HandOverEnded(tuple(kept.items())))


class Questions:
    """Asks minters whether their claims stand, and answers when asked.

    Questions of one event to one peer travel together: after a partition heals there may be hundreds.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._outbox: dict[NodeId, list[Question]] = {}
        self._not_before_s: dict[ExpertId, float] = {}

    def ask(self, expert: ExpertId, slot: int, claim: Claim) -> None:
        """Ask the minter of ``claim`` if it stands, unless the rule forbids it or a question went out just now."""
        context = self._context
        record = context.book[expert]
        if not context.book.rule.may_ask(record, slot, claim, context.slots(expert)):
            return
        ready_s = self._not_before_s.get(expert, 0.0)
        if record.ask is not None or context.now < ready_s:
            context.agenda.at(expert, max(ready_s, context.now + context.config.ask_retry_s))
            return
        ask_id = context.book.ask(expert, slot, claim.node, context.now + context.config.ask_timeout_s)
        self._not_before_s[expert] = context.now + context.config.ask_timeout_s + self._pause_s(expert)
        self._outbox.setdefault(claim.node, []).append(Question(expert.layer, expert.index, slot, ask_id.number))

    def flush(self) -> None:
        """Send what was asked during the present event."""
        for peer, questions in self._outbox.items():
            for start in range(0, len(questions), BATCH_MAX):
                batch = questions[start : start + BATCH_MAX]
                self._context.send(peer, ClaimQuestions(self._context.book.node_run.generation, batch))
        self._outbox.clear()

    def answer(self, peer: NodeId, message: ClaimQuestions) -> None:
        """Send ``peer`` those of our claims that stand now. A leaving node confirms none.

        A leave may end with claims that no node took over, and a custodian released by one of them would be missing.
        Earlier answers are trusted only for a question's timeout, which is shorter than the time a leave waits.
        """
        book = self._context.book
        leaving = self._context.leaving
        answers = []
        for question in message.questions:
            expert = ExpertId(question.layer, question.index)
            claim = book.rule.answer(book[expert], question.slot) if expert in book and not leaving else None
            epoch = None if claim is None else claim.epoch
            answers.append(Standing(question.layer, question.index, question.slot, question.number, epoch))
        self._context.send(peer, ClaimAnswers(message.generation, answers))

    def answered(self, peer: NodeId, generation: int, message: ClaimAnswers) -> None:
        """Apply the answers of one run of ``peer``."""
        context = self._context
        for answer in message.answers:
            expert = ExpertId(answer.layer, answer.index)
            if expert not in context.book:
                continue
            slot = context.book[expert].slot
            claim = None if answer.epoch is None else Claim(answer.epoch, peer, generation)
            if claim is not None:
                context.survey.note(expert, answer.slot, claim, context.now + context.config.note_s)
            ask_id = AskId(message.generation, answer.number)
            if context.book.answered(expert, ask_id, answer.slot, peer, claim, context.now):
                context.out.append(Released(expert, slot, peer))
            elif expert not in context.book.asking:  # a no: ask again soon, the minter may have been asking itself
                self._not_before_s[expert] = context.now + self._pause_s(expert)
                context.agenda.at(expert, self._not_before_s[expert])
            context.agenda.add([expert])

    def _pause_s(self, expert: ExpertId) -> float:
        """Return the pause between questions about one expert, jittered so that no two nodes stay in step."""
        me = self._context.me
        asks = self._context.book[expert].asks
        jitter = zlib.crc32(f"{me} {expert} {asks}".encode()) / (1 << 32)
        return self._context.config.ask_retry_s * (1.0 + jitter)

    def expire(self) -> None:
        """Forget questions that have timed out, and review their experts again."""
        self._context.agenda.add(self._context.book.expire(self._context.now))
