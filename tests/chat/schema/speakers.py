"""Tries a schema's grammar in one call format, or as an answer, and reads the output as a client would get it."""

import json

import numpy as np
from llguidance import LLMatcher

from meshmoe.chat.chat_body import FunctionTool
from meshmoe.chat.grammar.turns import grammar
from meshmoe.chat.schema.normalize import normalize
from meshmoe.chat.tools.compiling import compile_grammar
from meshmoe.chat.tools.model_formats import tool_format_of
from meshmoe.chat.tools.output_check import CheckedTool, OutputCheck
from meshmoe.chat.tools.parser import MessageReader
from tests.chat.tools.format_samples import MARKS
from tests.chat.tools.vocabularies import model

ANSWER = "response_format"
CALL_FORMATS = list(MARKS)

_WORDS = [
    "12",
    "true",
    "null",
    "None",
    "[]",
    "{}",
    "\n",
    " ",
    "é",
    "😀",
    "\u2028",
    "'",
    "\\",
    "\\n",
    "0.",
    "-",
    "a",
    "99",
]
"""Texts that are easily misread."""
_BRACKETS = ['"', "'", "}", "]", ")", ",", '<|"|>']
_TOKENS_MAX = 700


class Speaker:
    """The grammar of one schema. Raises `RequestError` or `SchemaError` if the schema is refused."""

    def __init__(self, name, schema, *, strict=True):
        self._is_answer = name == ANSWER
        self._tokenizer, vocabulary = model("granite" if self._is_answer else name)
        self._form = tool_format_of(self._tokenizer)
        self._strict = strict
        if self._is_answer:
            self._schema = normalize(schema, is_strict=True)
            written = grammar(self._tokenizer, None, "", [], self._schema, required=False, one_call=True)
        else:
            tool = FunctionTool("f", None, schema, strict)
            self._schema = tool.schema()
            # The prompt has ended the reasoning already.
            opening = "".join(self._form.thoughts)
            written = grammar(self._tokenizer, self._form, opening, [tool], None, required=True, one_call=True)
        self._start = compile_grammar(vocabulary, LLMatcher.grammar_from_lark(written))
        assert not self._start.is_error(), self._start.get_error()
        end = self._form.parameter[1].partition("KEY")[0] if self._form.parameter and not self._is_answer else ""
        self._endings = [self._encode(each) for each in [*_BRACKETS, end, end.strip(), self._form.call[1]] if each]
        self._words = list(map(self._encode, _WORDS))

    def _encode(self, text):
        return self._tokenizer.encode(text, add_special_tokens=False)

    def text_of(self, value):
        """Write a value as a model would."""
        if self._is_answer:
            return json.dumps(value, ensure_ascii=False)
        return self._form.written([{"name": "f", "arguments": value}])

    def admits(self, value):
        """Return whether the grammar allows a value."""
        tokens = self._encode(self.text_of(value))
        matcher = self._start.deep_copy()
        count = matcher.try_consume_tokens(tokens)
        assert not matcher.is_error(), matcher.get_error()
        return count == len(tokens) and matcher.is_accepting()

    def sample(self, rng):
        """Return a random output, or None if it has not ended in time. The grammar must have no dead end."""
        matcher = self._start.deep_copy()
        tokens = []
        haste = rng.choice([0.1, 0.3, 0.6])
        while not matcher.is_accepting() or (not matcher.is_stopped() and rng.random() < 0.7 and self._is_answer):
            if len(tokens) > _TOKENS_MAX:
                return None
            allowed = np.flatnonzero(np.frombuffer(matcher.compute_logit_bias(), np.uint8)).tolist()
            assert not matcher.is_error(), (self._tokenizer.decode(tokens), matcher.get_error()[:300])
            allowed = [token for token in allowed if token != self._tokenizer.eos_token_id]
            if not allowed and matcher.is_accepting():
                break
            more = [rng.choice(allowed)]
            if len(allowed) > 1 and rng.random() < 0.8:
                phrases = self._endings if rng.random() < haste + len(tokens) / 600 else self._words
                fitting = [
                    each for each in phrases if each[0] in allowed and matcher.validate_tokens(each) == len(each)
                ]
                more = rng.choice(fitting) if fitting else more
            assert matcher.consume_tokens(more), (self._tokenizer.decode(tokens), matcher.get_error()[:300])
            tokens += more
        return self._tokenizer.decode(tokens)

    def read(self, text):
        """Return the JSON that a client gets for an output. Raises `RequestError` if the final check rejects it."""
        if self._is_answer:
            OutputCheck(self._schema).finish("stop", text)
            return text
        check = OutputCheck(tools=[CheckedTool("f", self._schema)] if self._strict else [])
        tools = [{"type": "function", "function": {"name": "f"}}]
        reader = MessageReader(
            self._tokenizer, self._form, "", tools, schemas={"f": self._schema}, is_constrained=True, check=check
        )
        (call,) = [part.call for part in reader.finish(text, "stop") if part.call]
        return call.arguments
