"""What `MeshCosts` derives from a sample of routing."""

from dataclasses import replace
from itertools import product

import numpy as np
from hypothesis import example, given
from hypothesis import strategies as st

from tests.mesh.placement.unequal_meshes import machine, mesh_with

MESH = mesh_with(machine(1.0))


@given(st.lists(st.tuples(st.integers(-1, 3), st.integers(-1, 3)), min_size=1, max_size=6))
@example([(1, -1)])
def test_experts_count_as_called_together_only_for_tokens_that_called_both(tokens):
    layers, experts = MESH.model.expert_bytes.shape
    calls = np.repeat(np.array(tokens, np.int16)[:, None], layers, axis=1)
    expected = np.zeros((experts, experts))
    for token in tokens:
        for pair in product(set(token) - {-1}, repeat=2):
            expected[pair] += 1
    assert (replace(MESH, calls=calls).together == expected).all()
