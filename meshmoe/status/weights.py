"""The part of a node's status that describes its weights: custody, migrations, transfers and placement."""

from __future__ import annotations

import msgspec


class CustodyStatus(msgspec.Struct, kw_only=True):
    """The experts that this node has promised to keep for the mesh.

    Attributes:
        experts: Number of experts in its custody.
        intakes: Number of experts whose weights it is receiving.
        migrations: Number of migrations in progress, in either direction.
        lost: The first 64 experts that no known member holds or stores, whether it is running or not.
        lost_total: Number of lost experts.
        absent_total: Number of experts that only absent members have. Requests are refused while either is above 0.
        given: Experts handed over to other nodes since this node started.
        taken: Experts taken over from other nodes since this node started.
        spare_bytes: Disk space of experts from peers that this node keeps although it does not hold them.
        compact_layers: Number of layers whose experts it keeps compact, because its memory is short.
    """

    experts: int
    intakes: int
    migrations: int
    lost: list[str]
    lost_total: int
    given: int = 0
    taken: int = 0
    spare_bytes: int = 0
    compact_layers: int = 0
    absent_total: int = 0


class MigrationStatus(msgspec.Struct, kw_only=True):
    """A migration in progress at this node.

    Attributes:
        expert: ``layer/index``.
        peer: The other end.
        direction: ``giving`` or ``taking``.
        state: ``fetching`` the weights, or ``confirming`` that the other end has taken the expert over.
        done_bytes: Bytes received so far; 0 at the sender, which does not track it.
        total_bytes: Size of the expert.
    """

    expert: str
    peer: str
    direction: str
    state: str
    done_bytes: int = 0
    total_bytes: int = 0


class MigrationEndStatus(msgspec.Struct, kw_only=True):
    """A completed migration to or from this node.

    Attributes:
        expert: ``layer/index``.
        peer: The other end.
        outcome: ``given`` or ``taken``.
        ago_s: Seconds since it ended.
    """

    expert: str
    peer: str
    outcome: str
    ago_s: float


class AgreementStatus(msgspec.Struct, kw_only=True):
    """Whether nodes see the same holders.

    Attributes:
        digest: Digest of this node's view of the holders.
        equal: Whether every running node has published the same digest.
        differ: Nodes that have published a different digest, or none yet.
    """

    digest: str
    equal: bool
    differ: list[str]


class ExchangeStatus(msgspec.Struct, kw_only=True):
    """A change of this node's plan, which explains why experts move.

    Attributes:
        at_s: Unix time of the change.
        partner: The node that proposed it; None for this node.
        plan_version: Version of the resulting plan.
        adds: Experts that this node holds from now on.
        drops: Experts that it no longer holds.
        gained: Number of added experts that had no other planned holder.
        given: Number of removed experts that other nodes will hold.
        gain_ms_per_token: Predicted time saved per token for the nearby nodes. It is negative when nodes release excess
            experts because others have added memory.
        cost_bytes: Size of the weights that have to be copied here.
        cost_s: Predicted time to copy them.
    """

    at_s: float
    partner: str | None
    plan_version: int
    adds: list[str]
    drops: list[str]
    gained: int
    given: int
    gain_ms_per_token: float
    cost_bytes: int
    cost_s: float


class MoveStatus(msgspec.Struct, kw_only=True):
    """The last change of plan on which nodes have agreed.

    Attributes:
        at_s: The Unix time at which this node learned of it.
        text: What it is predicted to save and how many weights it moves, for people.
    """

    at_s: int
    text: str


class RouteStatus(msgspec.Struct, kw_only=True):
    """A route on which a request has run.

    Attributes:
        ranges: The layers that peers computed in a pipeline, as ``[node, first layer, one past the last]``.
        followers: The nodes that computed along with a group's leader.
        reason: Why the request ran there.
    """

    ranges: list[tuple[str, int, int]]
    followers: list[str]
    reason: str


class RequestRoutes(msgspec.Struct, kw_only=True):
    """The routes of one request.

    Attributes:
        prompt_tokens: The length of its prompt.
        routes: Its routes, in the order in which it took them.
    """

    prompt_tokens: int
    routes: list[RouteStatus]


class PlacementStatus(msgspec.Struct, kw_only=True):
    """The state of placement on this node.

    Attributes:
        rule: ``exchange`` once weights follow plans that the nodes agreed on; ``guardian`` before there is a plan.
        plan_version: Version of this node's plan; 0 without one.
        quiet: Whether the planner has found no improvement since the last change.
        settled: Number of times that the weights began to follow a new set of plans.
        adapted: Whether the plan fits this node's requests: it has counted about 1,500 tokens of its present workload,
            has found no better plan for them, and no weights move. It is false on a node without requests.
        decision_ms_max: Duration of the longest planning pass. Planning runs outside the event loop.
        exchanges: The last 32 plan changes, oldest first.
        expected_ms: Predicted time per token for this node's requests with the current placement; 0 until known.
        first_token_s: Their predicted time to the first token after a prompt of 8,000 tokens; None until known.
        tokens_per_s: Their predicted decode speed on an idle mesh; None until known.
        requests: Where this node's last five requests have run, and why; oldest first.
        last_move: The mesh's last change of plan since this node started; None if there has been none.
        use_by_layer: For each MoE layer and each expert, how often the mesh's recent requests have called it, in
            percent of its layer's mean. Empty until enough tokens have been counted.
    """

    rule: str
    plan_version: int
    quiet: bool
    settled: int
    decision_ms_max: float
    exchanges: list[ExchangeStatus]
    expected_ms: float = 0.0
    first_token_s: float | None = None
    tokens_per_s: float | None = None
    requests: list[RequestRoutes] = []
    adapted: bool = False
    last_move: MoveStatus | None = None
    use_by_layer: list[list[int]] = []


class TransferStatus(msgspec.Struct, kw_only=True):
    """Weights that this node is receiving.

    Attributes:
        what: The unit, such as ``trunk``, ``expert 3/17``, ``experts 3/0-63`` or ``tokenizer.json``.
        source: ``disk``, or the peer's name.
        done_bytes: Bytes received and written so far.
        total_bytes: Total size.
        experts: The number of experts that it is; 0 for any other unit.
    """

    what: str
    source: str
    done_bytes: int
    total_bytes: int
    experts: int = 0
