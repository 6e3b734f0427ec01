"""How a mesh changes its model without a leader. No I/O: `records` has the shared state, `machine` the protocol."""
