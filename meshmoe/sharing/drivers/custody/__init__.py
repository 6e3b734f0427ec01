"""Drives custody (`driver`), with its state file, its history, the progress of a leave, and the spare experts."""
