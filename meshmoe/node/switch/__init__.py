"""Carries out model switches on a node. `meshmoe.switching` has the protocol."""
