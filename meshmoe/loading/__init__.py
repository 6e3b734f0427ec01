"""Opens a model's files, and loads its trunk and its experts. It knows no peers, and serves every kind of placement."""
