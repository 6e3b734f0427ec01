"""How many published schemas are refused, and whether a grammar admits anything that is invalid.

    python -m tests.benchmarks.engine.schema_corpora DIRECTORY [--count 300] [--formats response_format qwen-coder]

The directory is ``validation/tests`` of the JSON Schema Test Suite, of which the cases for draft 2020-12 are used, or
``maskbench/data`` of JSONSchemaBench. For a tool, each schema describes its only parameter. The instances are those of
the corpus and some sampled ones. jsonschema-rs judges what a client gets, against the original schema.
"""

import argparse
import json
from collections import Counter
from pathlib import Path
from random import Random

import jsonschema_rs

from meshmoe.chat.schema.normalize import SchemaError
from meshmoe.core.errors import RequestError
from tests.chat.schema.speakers import ANSWER, Speaker


def is_for_2020(compatibility):
    """Return whether one of the Test Suite's comma-separated constraints, such as ``6,<=2019``, includes 2020."""
    is_included = False
    for constraint in compatibility.split(","):
        release = int(constraint.lstrip("<="))
        if constraint.startswith("<="):
            is_included = release >= 2020
        elif constraint.startswith("="):
            is_included |= release == 2020
        else:
            is_included |= release <= 2020
    return is_included


def cases(directory, count):
    """Yield the name, the schema and the instances of each case, from at most ``count`` files."""
    files = sorted(directory.glob("*.json"))
    for file in sorted(Random(0).sample(files, min(count, len(files)))):
        content = json.loads(file.read_text())
        for case in [content] if "schema" in content else content["tests"]:
            if is_for_2020(case.get("compatibility", "3")):
                yield file.stem, case["schema"], case.get("tests", [])


def as_parameter(schema):
    """Return a tool's parameters, in which the references of a schema keep their meaning."""
    old = {"$schema": schema["$schema"]} if isinstance(schema, dict) and "$schema" in schema else {}
    inner = (
        {"$id": "https://example.org/v", "id": "https://example.org/v", **schema}
        if isinstance(schema, dict)
        else schema
    )
    return {**old, "type": "object", "properties": {"v": inner}, "required": ["v"]}


def try_case(form, schema, instances, samples, counts):
    """Count what happens to one schema, and yield the outputs that are admitted and then rejected."""
    try:
        speaker = Speaker(form, schema if form == ANSWER else as_parameter(schema))
    except (RequestError, SchemaError) as error:
        counts["refused"] += 1
        counts["refused for " + str(error).removeprefix("tools: in the parameters of f, ").partition(" at ")[0]] += 1
        return
    try:
        judge = jsonschema_rs.validator_for(schema, validate_formats=True, offline=True)
        plain = jsonschema_rs.validator_for(schema, validate_formats=False, offline=True)
        for instance in instances:  # The judge itself fails a few cases of the Test Suite.
            if instance["valid"]:
                plain.validate(instance["data"])
    except ValueError:
        counts["not judged"] += 1
        return
    texts = []
    for instance in instances:
        value = instance["data"] if form == ANSWER else {"v": instance["data"]}
        is_admitted = speaker.admits(value)
        texts += [speaker.text_of(value)] if is_admitted else []
        counts["valid instances"] += instance["valid"]
        counts["valid instances admitted"] += instance["valid"] and is_admitted
    rng = Random(0)
    texts += filter(None, (speaker.sample(rng) for _ in range(samples)))
    for text in texts:
        counts["admitted"] += 1
        try:
            value = json.loads(speaker.read(text))
            judge.validate(value if form == ANSWER else value["v"])
        except (RequestError, ValueError) as error:
            yield f"{str(error).partition(chr(10))[0][:200]}: {text[:300]!r}"


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("directory", type=Path)
    parser.add_argument("--count", type=int, default=300)
    parser.add_argument("--samples", type=int, default=1)
    parser.add_argument("--formats", nargs="+", default=[ANSWER, "hermes", "qwen-coder"])
    options = parser.parse_args()
    for form in options.formats:
        counts = Counter({"schemas": 0, "refused": 0, "admitted": 0, "rejected afterwards": 0})
        for name, schema, instances in cases(options.directory, options.count):
            counts["schemas"] += 1
            try:
                problems = list(try_case(form, schema, instances, options.samples, counts))
            except AssertionError as error:
                problems = [f"llguidance has failed: {str(error)[:300]}"]
            counts["rejected afterwards"] += len(problems)
            for problem in problems:
                print(f"  {name}: {problem}")
        print(f"{form}: {', '.join(f'{count} {what}' for what, count in counts.items())}")


if __name__ == "__main__":
    main()
