"""``meshmoe chaos``: injects seeded faults into real node processes under load, and checks the mesh's guarantees."""
