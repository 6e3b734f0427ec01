"""Gives a state directory the history that a node would have stored."""

from meshmoe.core.files import write_whole
from meshmoe.library.history import HISTORY_FILE, encode_history


def write_history(state_dir, history):
    write_whole(state_dir / HISTORY_FILE, encode_history(history))
