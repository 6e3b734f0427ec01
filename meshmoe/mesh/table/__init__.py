"""A node's table of models, as a state machine without I/O. `meshmoe.node.table` drives it."""
