"""``meshmoe plan`` and ``meshmoe trace``: predict what a mesh would do before it is built."""
