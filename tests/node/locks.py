"""Checks whether a file's lock is free."""

import os

from meshmoe.core.system import system
from meshmoe.library.places import USERS


def is_unlocked(directory):
    descriptor = system.open_to_write(directory / USERS / "lock")
    try:
        system.lock(descriptor, wait=False)
    except BlockingIOError:
        return False
    finally:
        os.close(descriptor)
    return True
