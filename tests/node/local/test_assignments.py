"""The choice among the copies of a local model."""

from collections import Counter
from random import Random

import pytest

from meshmoe.node.local.assignments import BLOCK_BYTES, Assignments, Copy, Prompt

HOME = Copy("home", 0.05, 0.01)


def peer(name="peer", slower=1.0, **changes):
    return Copy(name, slower * HOME.step_s, slower * HOME.token_s, delay_s=0.002)._replace(**changes)


def chat(*messages, response_tokens=256):
    text = "".join(messages).encode()
    return Prompt.of([text[at : at + BLOCK_BYTES] for at in range(0, len(text) + 1, BLOCK_BYTES)], response_tokens)


def assign(assignments, prompt, peers, now_s):
    node = assignments.choose(prompt, HOME, peers, now_s)
    return assignments.assign(prompt, next(copy for copy in (HOME, *peers) if copy.node == node), now_s)


def burst_s(prompts, peers):
    """Return the time of a burst by the balancer's own model of a node, and how many requests each node got."""
    assignments = Assignments()
    nodes = [assign(assignments, prompt, peers, 0.0).node for prompt in prompts]
    times_s = []
    for copy in (HOME, *peers):
        own = [prompt for prompt, node in zip(prompts, nodes, strict=True) if node == copy.node]
        tokens = sum(prompt.prefixes[-1][1] / 4 + prompt.response_tokens for prompt in own)
        steps = max((prompt.response_tokens + 1 for prompt in own), default=0)
        times_s.append(bool(own) * copy.delay_s + steps * copy.step_s + tokens * copy.token_s)
    return max(times_s), Counter(nodes)


@pytest.mark.parametrize("response_tokens", [0, 256])
@pytest.mark.parametrize("nodes", [2, 3, 8])
def test_equal_nodes_share_a_burst_evenly(nodes, response_tokens):
    prompts = [chat("system", f"{n:<400}", response_tokens=response_tokens) for n in range(3 * nodes)]
    _, counts = burst_s(prompts, [peer(f"peer{n}") for n in range(1, nodes)])
    assert list(counts.values()) == [3] * nodes


@pytest.mark.parametrize(("slower", "node"), [(1.0, "home"), (0.98, "home"), (0.5, "peer")])
def test_a_lone_request_leaves_home_only_by_the_meshs_margin(slower, node):
    assert assign(Assignments(), chat("question"), [peer(slower=slower)], 0.0).node == node


def test_no_peer_makes_a_burst_take_longer():
    for seed in range(200):
        rng = Random(seed)
        response_tokens = rng.choice([0, 16, 256])
        prompts = [chat(f"{n:<{rng.randint(9, 9000)}}", response_tokens=response_tokens) for n in range(seed % 20 + 1)]
        peers = [peer(f"peer{n}", rng.choice([1, 2, 3.9, 10]), delay_s=rng.choice([0, 60])) for n in range(3)]
        assert burst_s(prompts, peers)[0] <= burst_s(prompts, [])[0], seed
    assert burst_s([chat(f"{n:<400}") for n in range(99)], [peer(slower=10)])[1] == {"home": 99}


def test_a_peer_with_work_of_its_own_gets_less():
    assert burst_s([chat(f"{n:40}") for n in range(6)], [peer(others=4)])[1] == {"home": 5, "peer": 1}


def test_a_conversation_stays_with_its_cache_until_that_is_lost():
    assignments = Assignments()
    peers = [peer(slower=1.1)]
    first = [assign(assignments, chat("system", f"{n:<400}"), peers, 0.0) for n in range(6)]
    assert {one.node for one in first} == {"home", "peer"}
    for one in first:
        assignments.finish(one)
    for n, one in enumerate(first):
        second = assign(assignments, chat("system", f"{n:<400}", "answer", "why?"), peers, 99.0)
        assert second.node == one.node
        assignments.finish(second)
    assignments.forget("peer")
    n = [one.node for one in first].index("peer")
    assert assign(assignments, chat("system", f"{n:<400}", "answer", "so?"), peers, 99.0).node == "home"


def test_a_long_prompt_stops_counting_once_its_prefill_is_over():
    for now_s, node in ((1.0, "peer"), (500.0, "home")):
        assignments = Assignments()
        assign(assignments, chat("x" * 80_000), [peer(slower=3)], 0.0)
        assert assign(assignments, chat("Hi"), [peer(slower=3)], now_s).node == node
