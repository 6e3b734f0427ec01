"""Small vocabularies of the kinds that Ollama's converter reads. Each function writes a checkpoint's tokenizer."""

import io
import json

import sentencepiece
from tokenizers import Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, trainers
from transformers.integrations.gguf.gguf_tokenizer_mapping import GGUF_PRE_TOKENIZER_SPLITS

from tests.replicas.conversations import TEXT

SIZE = 416
"""The number of rows of a model's embeddings. Ollama pads a vocabulary to it."""

_LEARNED = 384
_CORPUS = [TEXT, "user model assistant system", "You are a coding agent. Be brief.", "Hi! Hello! And now?"]
_BYTES = [f"<0x{byte:02X}>" for byte in range(256)]


def byte_level(directory, split, control, defined=(), **roles):
    """Write a byte-level BPE tokenizer. Ollama recognizes the pre-tokenizer `split` by a hash of its pattern."""
    tokenizer = Tokenizer(models.BPE())
    words = pre_tokenizers.Split(Regex(GGUF_PRE_TOKENIZER_SPLITS[split]), behavior="isolated")
    bytewise = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence([words, bytewise])
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(vocab_size=_LEARNED, initial_alphabet=bytewise.alphabet(), show_progress=False)
    tokenizer.train_from_iterator(_CORPUS, trainer)
    tokenizer.add_special_tokens(list(control))
    tokenizer.add_tokens(list(defined))
    _save(tokenizer, directory, roles)


def sentence_piece(directory, control, *, has_prefix, **roles):
    """Write a SentencePiece model, and the tokenizer.json in which Ollama looks up the ids of special tokens."""
    model = io.BytesIO()
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter(_CORPUS),
        model_writer=model,
        model_type="bpe",
        vocab_size=_LEARNED,
        byte_fallback=True,
        character_coverage=0.98,
        normalization_rule_name="identity",
        add_dummy_prefix=has_prefix,
        bos_piece=roles["bos_token"],
        eos_piece=control[0],
        control_symbols=list(control[1:]),
        minloglevel=2,
    )
    (directory / "tokenizer.model").write_bytes(model.getvalue())
    pieces = sentencepiece.SentencePieceProcessor(model_proto=model.getvalue())
    tokenizer = Tokenizer(models.BPE({pieces.id_to_piece(number): number for number in range(len(pieces))}, []))
    tokenizer.add_special_tokens([roles["bos_token"], *control])
    _save(tokenizer, directory, roles)


def gemma4(directory):
    """Write a BPE tokenizer with SentencePiece's spaces and bytes."""
    control = "<pad> <eos> <bos> <unk> <|turn> <turn|> <|channel> <channel|> <|think|> <|tool> <tool|> <|tool_call> "
    control += '<tool_call|> <|tool_response> <tool_response|> <|"|> <|image> <|image|> <image|>'
    learner = Tokenizer(models.BPE())
    learner.normalizer = normalizers.Replace(" ", "\u2581")
    first = [*control.split(), *_BYTES]
    trainer = trainers.BpeTrainer(vocab_size=SIZE, special_tokens=first, show_progress=False)
    learner.train_from_iterator(_CORPUS, trainer)
    tokenizer = Tokenizer(learner.model)
    tokenizer.add_special_tokens(control.split())
    _save(tokenizer, directory, {"bos_token": "<bos>", "eos_token": "<eos>", "pad_token": "<pad>"})


def _save(tokenizer, directory, roles):
    tokenizer.save(str(directory / "tokenizer.json"))
    (directory / "tokenizer_config.json").write_text(json.dumps(roles))
