"""Reads a request's body and files, and encodes its prompt for a served model. `meshmoe.chat` has the rules."""
