"""This process itself: how it was installed, how it starts, and its threads."""
