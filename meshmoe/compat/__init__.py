"""Keeps released module, class, function and argument names working after they are renamed."""
