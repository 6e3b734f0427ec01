"""Local models: those that one node runs by itself, beside the model that the mesh shares."""
