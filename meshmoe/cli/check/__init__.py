"""``meshmoe check``: tests a real model on this machine, through the HTTP API that its users call.

`command` makes a plan, `steps` runs it, and `report` prints the findings. `subject` is the client of the node under
test. `perplexity` and `answers` judge the model, and `hardware` times it and compares its bits with the CPU's.

``text.txt`` is fiction that a model wrote for this project, under its license. Models have not memorized it, as they
have most public-domain texts, so its perplexity measures how well they predict English.
"""
