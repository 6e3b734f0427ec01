"""Writes the grammars for constrained decoding: of a whole turn, of a call's arguments, and of a JSON value."""
