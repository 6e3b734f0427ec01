"""The CPU time from a request's tools to its first token mask, and for each further mask.

    python -m tests.benchmarks.engine.schema_compiling [TOKENIZER] [--rounds 15]

It compares one small tool with forty of a coding agent's size, in JSON and in XML. "New" tools differ in each round, so
that no cache knows them, and "repeated" ones do not.
"""

import argparse
from statistics import median
from time import process_time

import torch
import trio
from transformers import AutoTokenizer

from meshmoe.chat.chat_body import FunctionTool
from meshmoe.chat.grammar.turns import grammar
from meshmoe.chat.tools.model_formats import tool_format_of
from meshmoe.engine.sampling.grammar import Grammars
from meshmoe.lab.models.tiny import byte_tokenizer
from tests.chat.tools.format_samples import MARKS

ARGUMENTS = {
    "path": "src/engine/scheduler.py",
    "text": "def step(self):\n    return self.queue.pop()\n" * 4,
    "limit": 20,
}


def tool(name, size):
    edit = {"type": "object", "properties": {f"old_{name}": {"type": "string"}, "new": {"type": "string"}}}
    members = {
        "path": {"type": "string", "minLength": 1},
        "text": {"type": "string"},
        "limit": {"type": "integer", "minimum": 1, "maximum": 2000},
        f"mode_{name}": {"type": "string", "enum": ["content", "files", name]},
        "timeout": {"anyOf": [{"type": "number", "exclusiveMinimum": 0}, {"type": "null"}]},
        "edits": {"type": "array", "items": edit},
        "id": {"type": "string", "pattern": "^[a-z0-9_-]+$"},
        "is_forced": {"type": "boolean"},
    }
    described = {key: {**each, "description": f"The {key} for {name}."} for key, each in list(members.items())[:size]}
    schema = {"type": "object", "properties": described, "required": ["path"], "additionalProperties": False}
    return FunctionTool(name, "Edits a file.", schema, strict=True)


async def measure(tokenizer, grammars, tools):
    """Return the seconds until the first mask, and those for each later one."""
    form = tool_format_of(tokenizer)
    call = form.written([{"name": tools[0].name, "arguments": ARGUMENTS}])
    tokens = tokenizer.encode(call, add_special_tokens=False)
    scores = torch.zeros(len(tokenizer))
    began = process_time()
    constraint = await grammars.constraint(grammar(tokenizer, form, "", tools, None, required=True, one_call=True))
    constraint.allow(scores)
    compiled = process_time()
    for token in tokens:
        constraint.allow(scores)
        constraint.accept(token)
    return compiled - began, (process_time() - compiled) / len(tokens)


async def compare(tokenizer, rounds):
    grammars = Grammars(tokenizer, len(tokenizer), {tokenizer.eos_token_id})
    for form in ("hermes", "qwen-coder"):
        tokenizer.chat_template = MARKS[form]
        for count in (1, 40):
            for kind, marks in (("new", range(rounds)), ("repeated", [0] * rounds)):
                requests = [[tool(f"tool_{mark}_{at}", 3 + at % 6) for at in range(count)] for mark in marks]
                first, later = zip(*[await measure(tokenizer, grammars, tools) for tools in requests], strict=True)
                print(f"{form}, {count} {kind}: {median(first) * 1e3:.1f} ms, then {median(later) * 1e3:.2f} ms/token")


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("tokenizer", nargs="?")
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    torch.set_num_threads(1)
    tokenizer = AutoTokenizer.from_pretrained(options.tokenizer) if options.tokenizer else byte_tokenizer()
    trio.run(compare, tokenizer, options.rounds)


if __name__ == "__main__":
    main()
