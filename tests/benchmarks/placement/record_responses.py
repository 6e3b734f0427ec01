"""Records a chat model's routing for prompts on several topics, and for its responses to them.

    python -m tests.benchmarks.placement.record_responses --out FILE [--model NAME] [--tokens 192]

The file has ``TOPIC/prompt`` and ``TOPIC/response``, each ``[tokens, layers, top_k]`` uint8, ascending within a set.
"""

import argparse
from pathlib import Path

import numpy as np
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from tests.benchmarks.placement.record_traces import record

PROMPTS = {
    "python": "Write a Python class for an LRU cache with expiry times, and unit tests for it.",
    "sql": "Design the SQL tables of a library's loans, and write a query for the ten most overdue readers.",
    "story": "Write a long story about a lighthouse keeper who finds a letter in a bottle.",
    "math": "Solve step by step: 3x + 4y = 25 and 5x - 2y = 7. Then check the result, and compute x^2 + y^2.",
    "history": "Explain in detail why the Western Roman Empire fell.",
    "german": "Erkläre ausführlich, wie man ein Sauerteigbrot backt.",
    "chinese": "请详细介绍一下太阳系的八大行星。",
    "json": "Write a JSON array of ten invented customers, with their names, addresses and orders.",
}


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--model", default="ibm-granite/granite-3.1-1b-a400m-instruct")
    parser.add_argument("--tokens", type=int, default=192)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(arguments.model, padding_side="left")
    model = AutoModelForCausalLM.from_pretrained(arguments.model, dtype=torch.float32)
    system = {"role": "system", "content": "You are a helpful assistant."}
    chats = [[system, {"role": "user", "content": prompt}] for prompt in PROMPTS.values()]
    inputs = tokenizer.apply_chat_template(chats, add_generation_prompt=True, padding=True, return_tensors="pt")
    lengths = {"min_new_tokens": arguments.tokens, "max_new_tokens": arguments.tokens}
    generated = model.generate(**inputs, **lengths, do_sample=True, temperature=0.7)
    traces = {}
    for topic, tokens, mask in zip(PROMPTS, generated, inputs["attention_mask"], strict=True):
        unpadded = tokens[int((mask == 0).sum()) :]
        print(tokenizer.decode(unpadded), end="\n\n")
        (routing,) = record(model, [unpadded], model.config.num_experts_per_tok)
        traces[f"{topic}/prompt"] = routing[: -arguments.tokens]
        traces[f"{topic}/response"] = routing[-arguments.tokens :]
    np.savez_compressed(arguments.out, **traces)


if __name__ == "__main__":
    main()
