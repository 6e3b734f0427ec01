"""Fuzz targets, or all, with atheris: ``python -m tests.fuzz TARGET... [--seconds N]`` (``make fuzz`` installs it).

Interesting inputs and crashes go to a directory that is kept: ``--corpus``, by default one of the temporary directory.
What crashes belongs into tests/fuzz/corpus/TARGET, where the default suite runs it for ever, and a corpus that has
grown into tests/fuzz/corpus/TARGET.zip.
"""

from __future__ import annotations

import argparse
import hashlib
import multiprocessing
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import atheris

from tests.fuzz.inputs import kept
from tests.fuzz.instrumentation import instrument_library, library_environment

RSS_LIMIT_MB = 4096


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="+", metavar="TARGET")
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--corpus", type=Path, default=Path(tempfile.gettempdir()) / "meshmoe-fuzz")
    parser.add_argument("--language", choices=["Python", "C"], help=argparse.SUPPRESS)
    return parser.parse_args()


def _fuzz(
    name: str, target: Callable[[bytes], object], seeds: Callable[[], list[bytes]], options: argparse.Namespace
) -> None:
    """Fuzz one target. atheris then ends the process."""
    corpus = options.corpus / name
    corpus.mkdir(parents=True, exist_ok=True)
    inputs = [*seeds(), *kept(name)]
    for data in inputs:
        (corpus / hashlib.sha1(data, usedforsecurity=False).hexdigest()).write_bytes(data)
    size_bytes = max(4096, *map(len, inputs))
    flags = [f"-max_total_time={options.seconds}", f"-max_len={size_bytes}", f"-rss_limit_mb={RSS_LIMIT_MB}"]
    flags += ["-timeout=10", f"-artifact_prefix={options.corpus}/crash-{name}-"]
    atheris.Setup([sys.argv[0], str(corpus), *flags], target)
    atheris.Fuzz()


def _fuzz_one_language(options: argparse.Namespace) -> None:
    """Fuzz each target in a fork of this process, because instrumenting takes a minute."""
    if options.language == "C":
        instrument_library()
        from tests.fuzz.native_targets import NATIVE_SEEDS, NATIVE_TARGETS

        targets = NATIVE_TARGETS
        seeds_of = NATIVE_SEEDS
    else:
        with atheris.instrument_imports(include=["meshmoe"]):
            from tests.fuzz.targets import TARGETS, seeds

        targets = TARGETS
        seeds_of = {name: inputs.copy for name, inputs in seeds().items()}
    failed = []
    for name in options.names:
        sys.stderr.write(f"==== {name}\n")
        process = multiprocessing.get_context("fork").Process(
            target=_fuzz, args=(name, targets[name], seeds_of[name], options)
        )
        process.start()
        process.join()
        if process.exitcode:
            failed.append(name)
    sys.exit(f"these targets failed: {', '.join(failed)}" if failed else 0)


def _passes(language: str, names: list[str], options: argparse.Namespace) -> bool:
    """Fuzz the targets of one language. Without coverage, atheris would only guess, so that fails too."""
    flags = [f"--seconds={options.seconds}", f"--corpus={options.corpus}", f"--language={language}"]
    command = [sys.executable, "-m", "tests.fuzz", *names, *flags]
    environment = library_environment() if language == "C" else None
    covered = 0
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True, errors="replace") as process:
        for line in process.stderr:
            sys.stderr.write(line)
            covered += bool(re.search(r"DONE +cov: [1-9]", line))
    if not process.returncode and covered < len(names):
        sys.stderr.write(f"atheris saw no coverage in {language}: repair tests/fuzz/instrumentation.py\n")
    return not process.returncode and covered == len(names)


def _fuzz_both_languages(options: argparse.Namespace) -> None:
    from tests.fuzz.native_targets import NATIVE_TARGETS
    from tests.fuzz.targets import TARGETS

    known = [*TARGETS, *NATIVE_TARGETS]
    chosen = known if options.names == ["all"] else options.names
    if unknown := [name for name in chosen if name not in known]:
        sys.exit(f"there is no target {unknown[0]}; choose from {', '.join(known)}, or all")
    failed = []
    for language, targets in {"Python": TARGETS, "C": NATIVE_TARGETS}.items():
        names = [name for name in targets if name in chosen]
        if names and not _passes(language, names, options):
            failed.append(language)
    sys.exit(f"fuzzing failed in {' and '.join(failed)}; see above" if failed else 0)


def main() -> None:
    options = _parse_options()
    if options.language:
        _fuzz_one_language(options)
    else:
        _fuzz_both_languages(options)


if __name__ == "__main__":
    main()
