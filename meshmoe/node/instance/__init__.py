"""The parts of a node that need a loaded model: serving, custody, placement and pipeline routes."""
