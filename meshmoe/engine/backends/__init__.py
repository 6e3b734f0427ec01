"""Backends run forward passes. `base` defines their interface; `native` and `transformers` implement it."""
