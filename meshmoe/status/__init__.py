"""The data that a node reports about itself and its mesh. `meshmoe.node.reporting` fills it in."""
