"""Every number of a random document arrives whole, with its label or in its row and column."""

from __future__ import annotations

import pytest

from meshmoe.documents.reader import parse_document
from tests.documents.generated import Generated, written_by_chromium, written_by_libreoffice

SEEDS = [pytest.param(range(6), marks=pytest.mark.slow), pytest.param(range(100, 200), marks=pytest.mark.soak)]


def faults_of(documents, texts):
    faults = {document.seed: document.faults(text) for document, text in zip(documents, texts, strict=True)}
    return {seed: found for seed, found in faults.items() if found}


@pytest.mark.parametrize("kind", ["pdf", "docx"])
@pytest.mark.parametrize("seeds", SEEDS)
def test_what_libreoffice_writes_keeps_its_meaning(seeds, kind, tmp_path):
    documents = [Generated(seed) for seed in seeds]
    files = written_by_libreoffice(documents, kind, tmp_path)
    assert faults_of(documents, [parse_document(file).text for file in files]) == {}


@pytest.mark.parametrize("seeds", SEEDS)
def test_what_chromium_prints_keeps_its_meaning(seeds, tmp_path):
    documents = [Generated(seed) for seed in seeds]
    text = parse_document(written_by_chromium(documents, tmp_path)).text
    assert faults_of(documents, [text] * len(documents)) == {}
