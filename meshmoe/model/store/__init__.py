"""Content-addressed weights: manifests, digests, and the partial store of a node without the model's files."""
