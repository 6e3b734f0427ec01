"""What ``.ci/run`` does. The runner starts before anything is installed, so it needs only the standard library."""
