"""Runs the state machines of placement, routes, custody and groups: feeds them events and carries out their effects."""
