"""``meshmoe bench kernels`` and ``gpu-report``: the correctness and speed of a GPU."""
