"""What ``.ci/run`` does. It starts before anything is installed, so it needs only the standard library."""
