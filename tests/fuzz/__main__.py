"""Fuzz one target, or all, with atheris: ``python -m tests.fuzz TARGET [--seconds N]`` (``make fuzz`` installs it).

Interesting inputs and crashes go to a directory that is kept: ``--corpus``, by default one of the temporary directory.
What crashes belongs into tests/fuzz/corpus/TARGET, where the default suite runs it for ever, and a corpus that has
grown into tests/fuzz/corpus/TARGET.zip.
"""

from __future__ import annotations

import argparse
import hashlib
import subprocess
import sys
import tempfile
from pathlib import Path

import atheris

RSS_LIMIT_MB = 4096


def main() -> None:
    with atheris.instrument_imports(include=["meshmoe"]):
        from tests.fuzz.inputs import kept
        from tests.fuzz.native_targets import NATIVE_SEEDS, NATIVE_TARGETS
        from tests.fuzz.targets import TARGETS, seeds
    targets = TARGETS | NATIVE_TARGETS
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("target", choices=[*targets, "all"])
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--corpus", type=Path, default=Path(tempfile.gettempdir()) / "meshmoe-fuzz")
    arguments = parser.parse_args()
    if arguments.target == "all":  # atheris ends its process, so each target needs its own
        options = [f"--seconds={arguments.seconds}", f"--corpus={arguments.corpus}"]
        command = [sys.executable, "-m", "tests.fuzz", *options]
        failed = [name for name in targets if subprocess.run([*command, name]).returncode]
        sys.exit(f"these targets failed: {', '.join(failed)}" if failed else 0)
    first = NATIVE_SEEDS[arguments.target]() if arguments.target in NATIVE_SEEDS else seeds()[arguments.target]
    corpus = arguments.corpus / arguments.target
    corpus.mkdir(parents=True, exist_ok=True)
    for data in [*first, *kept(arguments.target)]:
        (corpus / hashlib.sha1(data, usedforsecurity=False).hexdigest()).write_bytes(data)
    flags = [f"-max_total_time={arguments.seconds}", "-max_len=4096", "-timeout=10", f"-rss_limit_mb={RSS_LIMIT_MB}"]
    flags.append(f"-artifact_prefix={arguments.corpus}/crash-{arguments.target}-")
    atheris.Setup([sys.argv[0], str(corpus), *flags], targets[arguments.target])
    atheris.Fuzz()


if __name__ == "__main__":
    main()
