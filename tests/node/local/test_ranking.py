"""A peer stands in only if it is as good, so a further machine never changes an answer."""

import tempfile
from dataclasses import replace
from pathlib import Path

import pytest
import trio
from hypothesis import assume, example, given, settings
from hypothesis import strategies as st

from tests.node.local.played_mesh import WHOLE_CONTEXT, Machine, play

CHAT = "Org/Chat", "1"
FINDER = "Org/Finder", "1"
OTHER_FINDER = "Org/Finder", "2"
RARELY = st.sampled_from([False, False, False, True])

MACHINES = st.builds(
    Machine,
    models=st.lists(
        st.sampled_from([FINDER, CHAT, OTHER_FINDER, ("Org/Chat", "2"), ("finder", "1"), ("Else/Finder", "1")]),
        max_size=3,
        unique_by=lambda model: model[0],
    ).map(tuple),
    memory=st.sampled_from([1, 2, 0]),
    context_tokens=st.sampled_from([WHOLE_CONTEXT, 9000, 300]),
    arithmetic=st.sampled_from(["x86", "x86", "arm"]),
    speed=st.sampled_from([1, 3]),
    is_damaged=RARELY,
    is_reachable=RARELY.map(lambda is_cut: not is_cut),
    refuses=RARELY,
)
REQUESTS = st.lists(
    st.tuples(
        st.sampled_from(["Org/Finder", "Org/Chat", "finder"]), st.sampled_from([10, 500]), st.sampled_from([200, 9500])
    ),
    min_size=1,
    max_size=4,
)
DURING_A_CHAT = [("Org/Chat", 10, 9500), ("Org/Finder", 500, 200)]


async def overlapping(node, requests, gap_s=3.0):
    """Send requests shortly after each other, and return their responses."""
    responses = [None] * len(requests)

    async def ask(at):
        await trio.sleep(at * gap_s)
        responses[at] = await node.ask(*requests[at])

    async with trio.open_nursery() as nursery:
        for at in range(len(requests)):
            nursery.start_soon(ask, at)
    return responses


@pytest.mark.slow
@settings(max_examples=25)
@given(machines=st.lists(MACHINES, min_size=1, max_size=3), added=MACHINES, requests=REQUESTS, restarts=st.booleans())
@example([Machine((CHAT, FINDER), memory=1)], Machine((OTHER_FINDER,)), DURING_A_CHAT, False)
@example([Machine((CHAT, FINDER), memory=1)], Machine((FINDER,), memory=0), DURING_A_CHAT, False)
@example([Machine((CHAT, FINDER), memory=1)], Machine((FINDER,), context_tokens=600), DURING_A_CHAT, True)
@example([Machine((CHAT, FINDER), memory=1)], Machine((FINDER,), arithmetic="arm"), DURING_A_CHAT, False)
@example([Machine((CHAT, FINDER), memory=1)], Machine((FINDER,), refuses=True), DURING_A_CHAT, False)
@example([Machine(), Machine((FINDER,))], Machine((OTHER_FINDER,)), DURING_A_CHAT, True)
@example([Machine(), Machine((FINDER,))], Machine((("Else/Finder", "1"),)), [("finder", 10, 200)], False)
def test_every_request_that_succeeded_gives_the_same_output_with_any_further_machine(
    machines, added, requests, restarts
):
    assume(("finder", "1") not in added.models)  # A model with exactly the requested name takes that name over.

    async def scenario(mesh):
        desk, *_ = [await mesh.start(f"node{at}", machine) for at, machine in enumerate(machines)]
        before = await overlapping(desk, requests)
        newcomer = await mesh.start("a newcomer", added)
        for name, _ in added.models:  # Its models are loaded, which makes it the most attractive.
            await newcomer.ask(name)
        if restarts:
            await mesh.stop("node0")
            desk = await mesh.start("node0", machines[0])
        for _ in range(2):
            after = await overlapping(desk, requests)
            assert [new for old, new in zip(before, after, strict=True) if old[0] == 200] == [
                old for old in before if old[0] == 200
            ]

    with tempfile.TemporaryDirectory() as directory:
        play(Path(directory), scenario)


COPIES = st.tuples(st.sampled_from([FINDER, FINDER, OTHER_FINDER]), st.sampled_from([300, 9000, WHOLE_CONTEXT]))


@settings(max_examples=15, derandomize=True, deadline=None)
@given(
    copies=st.lists(COPIES, min_size=2, max_size=3),
    prompt_tokens=st.sampled_from([500, 9500, WHOLE_CONTEXT]),
    is_own=st.booleans(),
    are_loaded=st.booleans(),
    reference_is_off=RARELY,
)
@example([(FINDER, 300), (FINDER, WHOLE_CONTEXT)], 500, False, True, False)
@example([(FINDER, 300), (FINDER, 9000), (FINDER, WHOLE_CONTEXT)], 9500, True, False, False)
@example([(FINDER, 300), (OTHER_FINDER, WHOLE_CONTEXT)], 500, False, False, False)
@example([(FINDER, 300), (FINDER, 9000)], 500, False, False, True)
@example([(FINDER, 9000), (FINDER, 300)], 9500, True, False, False)
@example([(FINDER, 300), (FINDER, 9000), (FINDER, 600)], 9500, False, False, False)
def test_no_copy_with_the_same_weights_would_have_answered_a_refused_prompt(
    copies, prompt_tokens, is_own, are_loaded, reference_is_off
):
    async def scenario(mesh):
        machines = (Machine((model,), context_tokens=tokens) for model, tokens in copies)
        holders = [await mesh.start(f"node{at}", machine) for at, machine in enumerate(machines)]
        desk = holders[0] if is_own else await mesh.start("desk", Machine())
        for holder in holders if are_loaded else ():
            await holder.ask("Org/Finder")
        is_off = reference_is_off and not is_own
        if is_off:
            await desk.ask("Org/Finder")
            await mesh.stop("node0")
        status, body = await desk.ask("Org/Finder", prompt_tokens)
        weights = copies[0][0]
        if any(model == weights and tokens > prompt_tokens for model, tokens in copies[is_off:]):
            assert (status, tuple(body[:2])) == (200, weights)
        elif not is_off:
            assert (status, body["error"]["code"]) == (400, "context_length_exceeded")
            longest = max(tokens for model, tokens in copies if model == weights)
            assert f"is {longest} tokens" in body["error"]["message"]

    with tempfile.TemporaryDirectory() as directory:
        play(Path(directory), scenario)


@pytest.mark.parametrize("was_loaded", [False, True])
def test_an_equal_copy_spares_the_wait_for_memory(tmp_path, was_loaded):
    async def scenario(mesh):
        desk = await mesh.start("desk", Machine((CHAT, FINDER), memory=1))
        if was_loaded:
            await desk.ask("Org/Finder")
        other = await mesh.start("other", Machine((OTHER_FINDER,)))
        attic = await mesh.start("attic", Machine((FINDER,)))
        responses = await overlapping(desk, DURING_A_CHAT)
        assert responses[1] == (200, ["Org/Finder", "1", "x86", 200])
        assert (attic.answered, other.models.table.counts["Org/Finder"]["loads"]) == (1, 0)

    play(tmp_path, scenario)


@pytest.mark.parametrize("fault", [{"is_damaged": True}, {"memory": 0}])
@pytest.mark.parametrize("is_own", [True, False])
def test_a_copy_that_cannot_be_loaded_fails_over_to_the_same_weights_only(tmp_path, fault, is_own):
    async def scenario(mesh):
        first = await mesh.start("first", Machine((FINDER,)))
        desk = first if is_own else await mesh.start("desk", Machine())
        await desk.ask("finder")
        await mesh.start("other", Machine((OTHER_FINDER,)))
        await mesh.stop("first")
        first = await mesh.start("first", replace(first.machine, **fault))
        desk = first if is_own else desk
        status, body = await desk.ask("finder")
        assert status >= 500
        assert ("cut short" if "is_damaged" in fault else "are missing") in body["error"]["message"]
        await mesh.start("attic", Machine((FINDER,), arithmetic="arm"))
        assert await desk.ask("finder") == (200, ["Org/Finder", "1", "arm", 100])

    play(tmp_path, scenario)


def test_a_copy_that_has_never_worked_fails_over(tmp_path):
    async def scenario(mesh):
        desk = await mesh.start("desk", Machine((FINDER,), is_damaged=True))
        await mesh.start("attic", Machine((FINDER,)))
        assert [await desk.ask("finder") for _ in range(2)] == [(200, ["Org/Finder", "1", "x86", 100])] * 2

    play(tmp_path, scenario)


@pytest.mark.parametrize("is_own", [True, False])
def test_the_copy_that_replaces_one_that_never_worked_is_named_once_and_kept(tmp_path, caplog, is_own):
    async def scenario(mesh):
        first = await mesh.start("first", Machine((FINDER,), is_damaged=True))
        desk = first if is_own else await mesh.start("desk", Machine())
        await mesh.start("attic", Machine((OTHER_FINDER,)))
        answer = await desk.ask("finder")
        await mesh.start("other", Machine((FINDER,)))
        await mesh.stop(desk.name)
        desk = await mesh.start(desk.name, desk.machine)
        assert answer == await desk.ask("finder") == (200, ["Org/Finder", "2", "x86", 100])
        await mesh.stop("attic")
        assert (await desk.ask("finder"))[0] == 503

    play(tmp_path, scenario)
    assert caplog.text.count("damaged on first and has never answered, so it now means the copy on attic") == 1


def test_while_the_reference_is_off_a_refusal_names_it_until_it_gives_up_the_model(tmp_path):
    async def scenario(mesh):
        await mesh.start("attic", Machine((FINDER,)))
        desk = await mesh.start("desk", Machine())
        await desk.ask("finder")
        await mesh.start("other", Machine((OTHER_FINDER,)))
        await mesh.start("small", Machine((FINDER,), context_tokens=300))
        await mesh.stop("attic")
        assert await desk.ask("finder") == (200, ["Org/Finder", "1", "x86", 100])
        status, body = await desk.ask("finder", prompt_tokens=500)
        assert (status, body["error"]["message"].endswith("start attic")) == (503, True)
        await mesh.start("attic", Machine())
        assert (await desk.ask("finder"))[1][1] == "1"
        await mesh.stop("small")
        await mesh.start("small", Machine())
        assert (await desk.ask("finder"))[1][1] == "2"

    play(tmp_path, scenario)


def test_a_node_without_the_model_spreads_a_burst_over_the_equal_copies(tmp_path):
    async def scenario(mesh):
        desk = await mesh.start("desk", Machine())
        holders = [
            await mesh.start(f"node{at}", Machine((one,))) for at, one in enumerate([FINDER, OTHER_FINDER, FINDER])
        ]
        for _ in range(2):
            responses = await overlapping(desk, [("finder", 10 + at, 900) for at in range(6)], gap_s=0.1)
            assert responses == [(200, ["Org/Finder", "1", "x86", 900])] * 6
        assert [bool(holder.answered) for holder in holders] == [True, False, True]

    play(tmp_path, scenario)
