"""Decides where a request runs.

To find out why one ran where it did, read `meshmoe.mesh.placement.router`, which finds the candidates, and `choice`,
which picks one.

- `table` has the candidates, as route planning has found them.
- `choice` picks one for a request. It does no I/O, and reads no clock.
- `needs` says which routes a request can use at all.
- `health` is the record of failures.

`meshmoe.engine.scheduler.route_queues` calls `choice.choose`, and is the only place that assigns `Request.route`.
"""
