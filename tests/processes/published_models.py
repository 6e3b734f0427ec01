"""Downloads published models, and asks a mesh that serves one."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import httpx2
import pytest

from meshmoe.lab.local_mesh import LocalMesh
from meshmoe.library.places import find_model

NAMES = ("attic", "desk", "shed")


def fetched(name: str) -> Path:
    """The model's directory, which the hub fills or only compares."""
    from huggingface_hub import HfApi, constants

    try:
        HfApi().model_info(name, timeout=15)
    except (OSError, httpx2.HTTPError) as error:
        pytest.skip(f"no hub answers at {constants.ENDPOINT} for {name}: {type(error).__name__}")
    command = [sys.executable, "-m", "meshmoe.cli.main", "pull", name]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1200, check=False)
    if f"cannot be fetched now: {constants.ENDPOINT} cannot be reached" in done.stderr:
        pytest.skip(f"the hub stopped answering: {done.stderr.strip()}")
    assert done.returncode == 0, done.stderr
    return find_model(name)


async def answered(
    mesh: LocalMesh, node: str, body: dict[str, Any], *, dies: str | None = None
) -> tuple[list[int], str]:
    """Tokens and text of an answer, during whose tenth piece a node may die."""
    ids: list[int] = []
    text, pieces = "", 0
    async for event in mesh.nodes[node].stream(body):
        for choice in event["choices"]:
            ids += (choice.get("meshmoe") or {}).get("token_ids") or []
            text += choice["delta"].get("content") or ""
            pieces += 1
            if pieces == 10 and dies is not None:
                await mesh.nodes[dies].stop()
    return ids, text
