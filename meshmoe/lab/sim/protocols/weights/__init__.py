"""Scenarios in which nodes place and move experts. Weights are represented only by their sizes.

`seed` injects every kind of fault into a small mesh, `lifecycle` puts a serving mesh through what happens in a home,
and `scale` counts what a change costs a large one. `checker` watches all of them.
"""
