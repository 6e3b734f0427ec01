"""What a node starts from: its settings, its directories, its keys, and the memory that its machine offers."""
