"""``meshmoe plan`` and ``meshmoe trace``: the commands of `meshmoe.planning`."""
