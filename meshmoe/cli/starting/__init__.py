"""What ``meshmoe join`` checks, offers and remembers before a node starts."""
