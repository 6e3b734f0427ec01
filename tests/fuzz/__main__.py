"""Fuzz one target, or all, with atheris: ``python -m tests.fuzz TARGET [--seconds N]`` (``make fuzz`` installs it).

Interesting inputs and crashes go to a directory that is kept: ``--corpus``, by default one of the temporary directory.
What crashes belongs into tests/fuzz/corpus/TARGET, where the default suite runs it for ever, and a corpus that has
grown into tests/fuzz/corpus/TARGET.zip.
"""

from __future__ import annotations

import argparse
import hashlib
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import atheris

from tests.fuzz.inputs import kept
from tests.fuzz.instrumentation import instrument_library, instrument_python, library_environment

RSS_LIMIT_MB = 4096

_ONE = "--in-this-process"


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("target")
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--corpus", type=Path, default=Path(tempfile.gettempdir()) / "meshmoe-fuzz")
    parser.add_argument(_ONE, choices=["python", "c"], dest="language", help=argparse.SUPPRESS)
    return parser.parse_args()


def _fuzz(options: argparse.Namespace) -> None:
    """Fuzz one target. atheris then ends the process."""
    if options.language == "c":
        instrument_library()
        from tests.fuzz.native_targets import NATIVE_SEEDS, NATIVE_TARGETS

        target = NATIVE_TARGETS[options.target]
        first = NATIVE_SEEDS[options.target]()
    else:
        instrument_python()
        from tests.fuzz.targets import TARGETS, seeds

        target = TARGETS[options.target]
        first = seeds()[options.target]
    corpus = options.corpus / options.target
    corpus.mkdir(parents=True, exist_ok=True)
    for data in [*first, *kept(options.target)]:
        (corpus / hashlib.sha1(data, usedforsecurity=False).hexdigest()).write_bytes(data)
    size_bytes = max(4096, *map(len, first))
    flags = [f"-max_total_time={options.seconds}", f"-max_len={size_bytes}", f"-rss_limit_mb={RSS_LIMIT_MB}"]
    flags += ["-timeout=10", f"-artifact_prefix={options.corpus}/crash-{options.target}-"]
    atheris.Setup([sys.argv[0], str(corpus), *flags], target)
    atheris.Fuzz()


def _passes(name: str, options: argparse.Namespace, *, is_native: bool) -> bool:
    """Fuzz a target in a process of its own. Without coverage, atheris would only guess, and that fails too."""
    flags = [f"--seconds={options.seconds}", f"--corpus={options.corpus}", _ONE, "c" if is_native else "python"]
    command = [sys.executable, "-m", "tests.fuzz", name, *flags]
    environment = library_environment() if is_native else None
    has_coverage = False
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True, errors="replace") as process:
        for line in process.stderr:
            sys.stderr.write(line)
            has_coverage |= bool(re.search(r"DONE +cov: [1-9]", line))
    if not process.returncode and not has_coverage:
        sys.stderr.write(f"atheris saw no coverage of {name}: repair tests/fuzz/instrumentation.py\n")
    return not process.returncode and has_coverage


def _fuzz_each(options: argparse.Namespace) -> None:
    from tests.fuzz.native_targets import NATIVE_TARGETS
    from tests.fuzz.targets import TARGETS

    known = [*TARGETS, *NATIVE_TARGETS]
    names = [name for name in known if options.target in (name, "all")]
    if not names:
        sys.exit(f"there is no target {options.target}; choose from {', '.join(known)}, or all")
    if failed := [name for name in names if not _passes(name, options, is_native=name in NATIVE_TARGETS)]:
        sys.exit(f"these targets failed: {', '.join(failed)}")


def main() -> None:
    options = _parse_options()
    if options.language:
        _fuzz(options)
    else:
        _fuzz_each(options)


if __name__ == "__main__":
    main()
