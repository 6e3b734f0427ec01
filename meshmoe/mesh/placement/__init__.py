"""Decides which layers and experts each node should hold, and the route of a forward pass. It does no I/O.

`planner`, `router` and `group_machine` are the state machines that decide. They judge a choice with the cost model in
`cost`, and the planner finds its candidates with `search`.
"""
