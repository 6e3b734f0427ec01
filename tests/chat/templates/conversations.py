"""Random conversations as agents send them. Every text is a word that occurs only once."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from random import Random
from typing import Any

from meshmoe.chat.chat_body import CalledFunction, CalledTool, ChatBody, ChatMessage, FunctionTool, Tool
from meshmoe.chat.chat_template import render_chat
from meshmoe.chat.tools.model_formats import tool_format_of

SCHEMA = {"type": "object", "properties": {"path": {"type": "string", "description": "A file."}}, "required": ["path"]}
TOOLS = [Tool(FunctionTool(name, "Works on a file.", SCHEMA)) for name in ("read", "write")]


def conversation(rng: Random, *, has_tools: bool, has_reasoning: bool) -> Iterator[list[ChatMessage]]:
    """Yield the messages of each request of a conversation. Each list extends the one before."""
    numbers = itertools.count(100)

    def word(kind: str) -> str:
        return f"{kind}{next(numbers)}x"

    def some(*roles: str) -> list[ChatMessage]:
        return [ChatMessage(role, word(role)) for role in roles]

    def answer(calls: list[CalledTool]) -> ChatMessage:
        text = word("answer") if rng.random() < (0.5 if calls else 0.8) else ""
        thought = word("thought") if has_reasoning and rng.random() < 0.7 else None
        return ChatMessage("assistant", text, calls or None, reasoning_content=thought)

    messages = some(*["system"] * rng.randrange(3))
    messages += some(*rng.choice([["user"]] * 4 + [["user", "user"], ["user", "system"], ["assistant", "user"]]))
    for _ in range(5):
        yield list(messages)
        count = rng.choice([0, 1, 1, 2]) if has_tools else 0
        functions = [CalledFunction(rng.choice(["read", "write"]), {"path": word("path")}) for _ in range(count)]
        calls = [CalledTool(function, word("id")) for function in functions]
        if rng.random() < 0.1:
            messages.append(answer([]))
        messages.append(answer(calls))
        is_interrupted = rng.random() < 0.1
        answered = calls[:-1] if is_interrupted else calls
        messages += [ChatMessage("tool", word("result"), tool_call_id=call.id) for call in answered]
        following = [["user"], ["user"], ["user", "user"], ["user", "system"], ["system", "user"], ["system"]]
        messages += some(*rng.choice(following + [[]] * (8 if calls and not is_interrupted else 0)))
    yield messages


def faults_of(tokenizer: Any, seed: int) -> set[str]:
    """Render a random conversation request by request, and return which rules its prompts break.

    Raises:
        RequestError: A request is refused.
    """
    form = tool_format_of(tokenizer)
    tools: Any = TOOLS if form is not None and form.calls_tools else None
    question = ChatMessage("user", "question")
    first = render_chat(tokenizer, ChatBody(messages=[question], tools=tools))
    generation_prompt = first.opening.rpartition("question")[2]
    answered = ChatBody(messages=[question, ChatMessage("assistant", "reply0")], add_generation_prompt=False)
    end_of_turn = render_chat(tokenizer, answered).text.rpartition("reply0")[2]
    faults = set()
    history = ""
    count = 0
    for messages in conversation(Random(seed), has_tools=tools is not None, has_reasoning=seed % 2 == 1):
        text = render_chat(tokenizer, ChatBody(messages=messages, tools=tools)).text
        # Many formats have no place for text beside a call.
        pairs = itertools.pairwise([*messages, messages[-1]])
        words = [
            str(one.content)
            for one, after in pairs
            if one.role != "assistant" or not (one.tool_calls or after.tool_calls)
        ]
        words += [call.function.arguments["path"] for message in messages for call in message.tool_calls or ()]
        if not all(word in text for word in words):
            faults.add("loses a message")
        if not text.endswith(generation_prompt):
            follows_result = next(one.role for one in reversed(messages) if one.role != "system") == "tool"
            is_open = follows_result and not text.endswith(end_of_turn)
            faults.add("continues after a result" if is_open else "ends outside the model's turn")
        if not text.startswith(history):
            is_new_turn = any(message.role != "tool" and not message.tool_calls for message in messages[count:])
            faults.add("changes when a turn ends" if is_new_turn else "changes within a turn")
        count = len(messages)
        history = text[: max(text.find(word) + len(word) for word in words if word)]
    return faults
