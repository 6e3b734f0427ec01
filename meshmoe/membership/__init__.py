"""Failure detection: SWIM with Lifeguard's local health. A state machine without I/O.

`Membership` takes events and the time, and returns effects. `meshmoe.membership.config` has its parameters.
"""
