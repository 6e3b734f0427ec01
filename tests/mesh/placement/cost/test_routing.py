"""Which way a node chooses for its tokens: two boxes, twelve layers of 10 ms, a round trip of 1 ms."""

import numpy as np
import pytest

from meshmoe.mesh.placement.cost.routing import choose_route

HOP_S = np.array([[0, 0.0005], [0.0005, 0]])
AT_HOME, CHAIN = [0] * 12, [0] * 6 + [1] * 6


def chosen(held, layer_s, present):
    before = None if present is None else np.array(present)
    return choose_route(0, HOP_S, layer_s, 1.0 * (held < 1), held[0], range(12), before).tolist()


@pytest.mark.parametrize("present", [None, AT_HOME, CHAIN])
def test_two_halves_are_a_chain_however_slow_the_machines(present):
    held = np.repeat(np.eye(2), 6, axis=1)
    assert chosen(held, 0.010 + 0.001 * (1 - held), present) == CHAIN


@pytest.mark.parametrize(("shared_s", "way"), [(0.0100, CHAIN), (0.0065, AT_HOME)])
def test_a_chain_gives_way_to_sharing_only_if_that_is_clearly_faster(shared_s, way):
    held, layer_s = np.ones((2, 12)), np.full((2, 12), 0.010)
    held[0, 6:], layer_s[0, 6:] = 0.5, shared_s
    assert chosen(held, layer_s, CHAIN) == way


def test_a_peer_that_seems_a_little_faster_gets_no_layers():
    assert chosen(np.ones((2, 12)), np.repeat([[0.010], [0.008]], 12, axis=1), None) == AT_HOME
