"""Decides which of the costly stages run: those whose sources have changed, and one more in turn.

``.ci/passed.json`` has a digest of the sources with which each of them last passed, so no history is needed. A run
updates that file. Until somebody commits it, the stage runs every time.
"""

import hashlib
import json


class Turns:
    """The stages that have ``sources``, and the state of those when this is created."""

    def __init__(self, root, stages):
        self._path = root / ".ci" / "passed.json"
        self._digests = {stage.name: _digest(root, stage.sources) for stage in stages if stage.sources}
        try:
            self._passed = dict(json.loads(self._path.read_bytes()))
        except (OSError, ValueError, TypeError):  # After a merge conflict, for example, all stages run.
            self._passed = {}

    def waiting(self, seed):
        """Return the names of the stages that are left for another turn."""
        names = list(self._digests)
        in_turn = names[seed % len(names)]
        return {name for name in names if name != in_turn and self._passed.get(name) == self._digests[name]}

    def record(self, names, failed=()):
        """Record that these stages have passed. Those in ``failed`` run every time until they pass again."""
        passed = self._passed | {name: self._digests[name] for name in names if name in self._digests}
        passed = {name: digest for name, digest in passed.items() if name not in failed}
        if passed != self._passed:
            self._path.write_text(json.dumps(passed, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def _digest(root, sources):
    digest = hashlib.blake2b(digest_size=16)
    for source in sources:
        for path in sorted([root / source, *(root / source).rglob("*")]):
            name = path.relative_to(root)
            if path.is_file() and "__pycache__" not in name.parts:
                digest.update(name.as_posix().encode() + hashlib.blake2b(path.read_bytes()).digest())
    return digest.hexdigest()
