"""A seeded, deterministic simulator of whole meshes.

It drives the real membership, gossip and custody state machines as a node does, but with a virtual network, virtual
processes and virtual time. Weights are represented only by their sizes.

`run_seed` forms a mesh, injects faults (the safety phase), heals everything, and requires the mesh to settle (the
liveness phase). All randomness comes from the seed, so a failure can be replayed from its seed number.
"""

from meshmoe.lab.sim.checker import InvariantError
from meshmoe.lab.sim.seed import Outcome, run_seed

__all__ = ["InvariantError", "Outcome", "run_seed"]
