"""``meshmoe bench``: flags and help. `meshmoe.lab.bench` measures."""
