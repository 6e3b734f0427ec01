"""Decides where a request runs.

To find out why one ran where it did, read `meshmoe.mesh.placement.router`, which finds the candidates, `choice`, which
picks one, and `meshmoe.engine.pipeline.cuts`, which divides the layers of the usual route by the load.

- `table` has the candidates, as route planning has found them.
- `choice` picks one for a request. It does no I/O, and reads no clock.
- `needs` says which routes a request can use at all.
- `health` is the record of failures.

`meshmoe.engine.scheduler.route_queues` calls `choice.choose`, and is the only place that assigns `Request.route`.
"""
