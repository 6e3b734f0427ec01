"""The replicas agree with what others have reported of the published files."""

from dataclasses import replace
from pathlib import Path

import pytest
import tiktoken
from transformers.integrations.gguf.gguf_tokenizer_mapping import GGUF_PRE_TOKENIZER_SPLITS

from meshmoe.engine.loaded_model import load_model
from meshmoe.library.needs import needs_of
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.gguf.metadata import Metadata
from meshmoe.model.gguf.tokenizer import tokenizer_of
from tests.engine.support import likeliest_tokens
from tests.replicas import vocabularies
from tests.replicas.conversations import MARKS, TEXT
from tests.replicas.models import QWEN4, REPLICAS, UNSLOTHS_INKLINGS
from tests.replicas.outlines import full_size
from tests.replicas.tiktoken_files import read_ranks
from tests.replicas.tools import downloaded

pytestmark = pytest.mark.replicas


@pytest.mark.parametrize(("key", "file_bytes"), [("qwen3.8", 16_464_440_224), ("gpt-oss", 63_387_346_208)])
def test_the_weights_leave_room_for_just_a_header(key, file_bytes):
    replica = REPLICAS[key]
    weights_bytes = sum(tensor.size_bytes for tensor in replica.model(replica.published).tensors.values())
    assert 8e6 < file_bytes - weights_bytes < 14e6


def test_qwens_vocabulary_gives_the_published_ids():
    tokenizer = tokenizer_of(Metadata({"general.architecture": "qwen35", **vocabularies.qwen()}, {}), Path())
    ranks = read_ranks(downloaded("qwen3.5/qwen3_6.tiktoken"))
    split = GGUF_PRE_TOKENIZER_SPLITS["qwen35"]
    published = tiktoken.Encoding("qwen3.5", pat_str=split, mergeable_ranks=ranks, special_tokens={})
    assert tokenizer.encode(TEXT + MARKS) == published.encode(TEXT + MARKS)
    assert tokenizer.encode("Hello!<|im_start|><think>") == [9419, 0, 248_045, 248_068]


def test_both_of_unsloths_inkling_layouts_are_the_same_model(tmp_path):
    main, mainline = (full_size(replica, tmp_path / key) for key, replica in UNSLOTHS_INKLINGS.items())
    assert len(mainline.files.tensors) == 744
    assert main.config.to_dict() | {"_name_or_path": ""} == mainline.config.to_dict() | {"_name_or_path": ""}
    assert (main.trunk_bytes, sum(main.shape.visits)) == (mainline.trunk_bytes, 48)


def test_unsloths_inkling_generates(tmp_path):
    replica = replace(UNSLOTHS_INKLINGS["inkling-unsloth"], encoder=None)
    file = replica.write(tmp_path, replica.small)
    model = load_model(Checkpoint.open(file))
    (likeliest,) = likeliest_tokens(model, [model.tokenizer.encode("Hello, world!")])
    assert all(-20 < token.logprob < 0 for token in likeliest)
    file.unlink()


def test_qwen4_has_the_published_tensors_and_leaves_its_table_on_disk(tmp_path):
    weights_bytes = sum(tensor.size_bytes for tensor in QWEN4.model(QWEN4.published).tensors.values())
    assert 8e6 < 24_719_106_144 + 11_520_258_240 - weights_bytes < 14e6
    checkpoint = full_size(QWEN4, tmp_path)
    assert len(checkpoint.files.tensors) == 912
    assert checkpoint.table_bytes == 160_003_584 * 72
    assert needs_of(checkpoint).trunk_bytes < 3 << 30
