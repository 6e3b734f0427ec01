"""How a model's files are named and laid out on disk, which both its readers and `meshmoe.library` must know."""
