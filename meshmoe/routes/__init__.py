"""What route planning (`meshmoe.mesh.placement`) and the engine exchange, so that neither imports the other. No I/O.

- `stages` describes what a pipeline's steps take.
- `balance` predicts when a request would end on each of some routes.
- `routing_log` carries the experts that the engine's tokens have called to the placement.
"""
