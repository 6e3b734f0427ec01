"""The requests on which meshes of unlike nodes are compared with one node."""

FLAGS = ("--no-discovery", "--threads", "1")
PROMPT = "def fibonacci(n):\n    " * 12
REQUESTS = [
    {"model": "default", "prompt": PROMPT, "max_tokens": 48, "ignore_eos": True, "logprobs": 3, **sampling}
    for sampling in ({"temperature": 0}, {"temperature": 0.9, "top_p": 0.95, "seed": 7})
]


async def results(node):
    """Return the tokens and log probabilities of a greedy and a sampled request."""
    choices = [(await node.complete(request))["choices"][0] for request in REQUESTS]
    assert [len(choice["meshmoe"]["token_ids"]) for choice in choices] == [48, 48]
    return [(choice["meshmoe"]["token_ids"], choice["logprobs"]) for choice in choices]
