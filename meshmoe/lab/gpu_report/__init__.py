"""``meshmoe bench gpu-report``: an unattended report on the correctness and speed of a GPU."""
