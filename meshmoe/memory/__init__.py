"""Decides how the nodes' memory is used: `division` does so from the sizes in `needs`. No I/O.

`meshmoe.state.offers` measures what a node has.
"""
