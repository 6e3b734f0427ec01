"""A real node whose sampler picks the tokens of a script.

Usage: ``python -m tests.agents.forced_node DIRECTORY JOIN_OPTIONS...``. ``DIRECTORY/script.json`` lists the responses
of a task. A request with tools gets the one that follows its tool results, and any other request gets a title. Each
request is appended to ``DIRECTORY/requests.jsonl``.
"""

import json
import sys
from pathlib import Path

from tokenizers import Tokenizer

from meshmoe.cli.main import cli
from meshmoe.engine.sampling.sampler import Choice, Sampler
from meshmoe.engine.scheduler import emitter


def main(directory, options):
    tokenizer = Tokenizer.from_file(str(directory / "model" / "tokenizer.json"))

    class ForcedSampler(Sampler):
        def __init__(self, params, prompt_ids, *others):
            super().__init__(params, prompt_ids, *others)
            self.prompt = tokenizer.decode(list(prompt_ids), skip_special_tokens=False)
            script = json.loads((directory / "script.json").read_text())
            step = min(self.prompt.count("<tool_response>"), len(script) - 1)
            self.step = step if "<tools>" in self.prompt else None
            reasoning = "Let me see.\n</think>\n\n" if self.prompt.endswith("<think>\n") else ""
            text = "A title" if self.step is None else script[step]
            self.forced = iter(tokenizer.encode(f"{reasoning}{text}<|im_end|>").ids)

        def choose(self, prediction):
            return Choice(next(self.forced, tokenizer.token_to_id("<|im_end|>")), None, ())

    finish = emitter.TokenEmitter._finish

    def finish_and_record(self, *arguments):
        event = finish(self, *arguments)
        request = {"step": self.sampler.step, "prompt": self.sampler.prompt}
        request |= {"tokens": event.stats.prompt_tokens, "cached": event.stats.shared_tokens}
        with (directory / "requests.jsonl").open("a") as log:
            print(json.dumps(request), file=log)
        return event

    emitter.Sampler = ForcedSampler
    emitter.TokenEmitter._finish = finish_and_record
    cli(["join", "--model", str(directory / "model"), *options])


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
