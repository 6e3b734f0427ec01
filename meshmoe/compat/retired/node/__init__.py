"""Released modules of `meshmoe.node` that a node no longer uses."""
