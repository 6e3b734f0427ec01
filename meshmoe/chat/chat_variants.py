"""Rewrites a chat into forms that strict chat templates accept.

Agents send every order of roles: a user interrupts a tool, a reminder follows a result, a summary cuts a call from its
result. Each rewrite treats a message the same way whatever is appended later, so the cached prefix stays valid.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from meshmoe.chat.content import IMAGE

type Messages = list[dict[str, Any]]
"""A chat in the form that templates take."""

_NO_ANSWER = {"role": "assistant", "content": "(no answer)"}
_NO_QUESTION = {"role": "user", "content": "(no message)"}
_NO_RESULT = {"role": "tool", "content": "(no result)"}


class Demands(NamedTuple):
    """What a template needs of the order of messages.

    Attributes:
        system_first: It refuses a later system message, drops it, or moves it to the front.
        alternation: Users and answers must take turns, and no answer may be empty. Calls and results do not count.
        call_before_result: It refuses or drops a tool's result that follows no call.
    """

    system_first: bool = False
    alternation: bool = False
    call_before_result: bool = False


def paired(messages: Messages) -> Messages:
    """Put a turn's results directly after its calls, in their order, and give both an id if the client has not.

    Templates find a call's result by its place or by its id, and drop a result that they do not find.
    """
    numbers = itertools.count()
    ordered: Messages = []
    waiting: list[dict[str, Any]] = []
    postponed: Messages = []
    for original in messages:
        calls = [call | {"id": call["id"] or f"call{next(numbers):05}"} for call in original.get("tool_calls", ())]
        message = original | {"tool_calls": calls} if calls else original
        role = message["role"]
        swaps_images = IMAGE in message["content"] and any(IMAGE in other["content"] for other in postponed)
        if waiting and role == "tool" and not swaps_images:
            call = _call_of(message, waiting)
            waiting.remove(call)
            call_id = message["tool_call_id"] or call["id"]
            ordered.append({"name": call["function"]["name"], **message, "tool_call_id": call_id})
        elif waiting and role in ("user", "system"):
            postponed.append(message)
        elif waiting and role == "assistant" and not postponed and "tool_calls" in ordered[-1]:
            ordered[-1] = _joined(ordered[-1], message)
            waiting += calls
        else:
            ordered += [*postponed, message]
            postponed = []
            waiting = list(calls)
    return _each_in_call_order(ordered + postponed)


def _each_in_call_order(messages: Messages) -> Messages:
    turns: list[Messages] = []
    for message in messages:
        if turns and message["role"] == "tool":
            turns[-1].append(message)
        else:
            turns.append([message])
    return [message for first, *results in turns for message in _in_call_order(first, results)]


def _in_call_order(caller: dict[str, Any], results: Messages) -> Messages:
    """Return a message and its results, so that each result has the place of its call.

    Agents send results in the order in which the tools finish, and most templates show no ids.
    """
    calls = {call["id"]: call for call in caller.get("tool_calls", ())}
    answers = {result["tool_call_id"]: result for result in results}
    are_ids_unique = len(calls) == len(caller.get("tool_calls", ())) and len(answers) == len(results)
    if not results or not are_ids_unique or answers.keys() - calls.keys():
        return [caller, *results]
    if sum(IMAGE in result["content"] for result in results) > 1:  # Images must keep their order, so the calls move.
        return [caller | {"tool_calls": [calls[call_id] for call_id in answers | calls]}, *results]
    ordered = [caller]
    for call_id, call in calls.items():
        if answers:
            missing = _NO_RESULT | {"name": call["function"]["name"], "tool_call_id": call_id}
            ordered.append(answers.pop(call_id, missing))
    return ordered


def _call_of(result: dict[str, Any], calls: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the call that a result answers: the one with its id, else the first with its name, else the first."""
    with_id = [call for call in calls if call["id"] == result["tool_call_id"]]
    with_name = [call for call in calls if call["function"]["name"] == result.get("name")]
    return [*with_id, *with_name, *calls][0]


def arranged(messages: Messages, demands: Demands) -> Messages:
    """Rewrite a chat so that it meets a template's demands."""
    if demands.call_before_result:
        messages = _stray_results_from_user(messages)
    if demands.system_first:
        messages = _system_first(messages)
    return _alternating(messages) if demands.alternation else messages


def versions(messages: Messages) -> Iterator[Messages]:
    """Yield the chat, and then each distinct equivalent form that a stricter template may accept.

    A conversation that has worked once must keep working, so this covers every form that templates are known to need.
    """
    seen: list[Messages] = []
    moved = _images_from_user(messages)
    for chat in (messages, one_call_each(messages), moved, one_call_each(moved)):
        plain = _system_first(_stray_results_from_user(chat))
        without_system = _merged(chat, "system")
        for order in (chat, _system_first(chat), _alternating(plain), without_system, _alternating(without_system)):
            for version in spellings(order):
                if version not in seen:
                    seen.append(version)
                    yield version


def spellings(messages: Messages) -> Iterator[Messages]:
    """Yield the chat, and then the same messages with their reasoning and arguments in other forms."""
    yield messages
    yield [_text_as_reasoning(message) for message in messages]
    yield [_with_arguments(message, _as_text) for message in messages]
    yield [_with_arguments(message, _as_object) for message in messages]
    yield [_with_arguments(_text_as_reasoning(message), _as_object) for message in messages]
    yield [{"reasoning_content": "", **message} if message["role"] == "assistant" else message for message in messages]


def _text_as_reasoning(message: dict[str, Any]) -> dict[str, Any]:
    """Append the text before a message's calls to its reasoning. gpt-oss's template refuses a call that has both."""
    if not (message["content"] and {"tool_calls", "reasoning_content"} <= message.keys()):
        return message
    return {**message, "content": "", "reasoning_content": f"{message['reasoning_content']}\n\n{message['content']}"}


def _images_from_user(messages: Messages) -> Messages:
    """Move the images of assistant and tool messages into a user message that follows, keeping their order.

    Many templates render images only in user messages. Tool results stay directly after their calls.
    """
    moved: Messages = []
    pending = ""
    for message in messages:
        if pending and message["role"] != "tool":
            moved.append({"role": "user", "content": pending})
            pending = ""
        if message["role"] in ("assistant", "tool"):
            pending += IMAGE * message["content"].count(IMAGE)
            message = {**message, "content": message["content"].replace(IMAGE, "")}
        moved.append(message)
    return [*moved, {"role": "user", "content": pending}] if pending else moved


def one_call_each(messages: Messages) -> Messages:
    """Rewrite parallel tool calls as consecutive single calls, each followed by its result."""
    apart: Messages = []
    waiting: dict[str, dict[str, Any]] = {}
    for message in messages:
        if message["role"] != "tool":
            apart += waiting.values()
            waiting = {}
        elif message["tool_call_id"] in waiting:
            apart.append(waiting.pop(message["tool_call_id"]))
        calls = {call["id"]: call for call in message.get("tool_calls", [])}
        if len(calls) > 1:
            both = zip(calls.items(), [message, *[{"role": "assistant", "content": ""}] * len(calls)], strict=False)
            waiting = {name: {**said, "tool_calls": [call]} for (name, call), said in both}
        else:
            apart.append(message)
    return [*apart, *waiting.values()]


def _stray_results_from_user(messages: Messages) -> Messages:
    """Turn each tool result that follows no call into a user message."""
    changed: Messages = []
    for message in messages:
        follows_call = bool(changed) and (changed[-1]["role"] == "tool" or "tool_calls" in changed[-1])
        if message["role"] == "tool" and not follows_call:
            changed.append({"role": "user", "content": f"Result of an earlier tool call:\n{message['content']}"})
        else:
            changed.append(message)
    return changed


def _system_first(messages: Messages) -> Messages:
    """Merge the leading system messages into one, and give later ones another role in their place.

    One that follows a tool result becomes part of it, because a user message would end the model's turn, and many
    templates then remove that turn's reasoning. The others become user messages.
    """
    changed: Messages = []
    for message in messages:
        if message["role"] != "system" or not changed:
            changed.append(message)
        elif changed[-1]["role"] in ("system", "tool"):
            changed[-1] = _joined(changed[-1], {"content": message["content"]})
        else:
            changed.append({**message, "role": "user"})
    return changed


def _alternating(messages: Messages) -> Messages:
    """Make users and answers take turns, by merging messages and by adding a placeholder where one is missing."""
    turns: Messages = []
    is_users_turn = True
    merged = _merged(messages)
    for message in merged:
        role = message["role"]
        if role == "user" and not is_users_turn:
            turns.append(_NO_ANSWER)
        if role == "assistant" and is_users_turn:
            turns.append(_NO_QUESTION)
        is_answer = role == "assistant" and "tool_calls" not in message
        is_empty = is_answer and not message["content"].strip() and message is not merged[-1]
        turns.append(message | _NO_ANSWER if is_empty else message)
        if role in ("user", "assistant"):
            is_users_turn = is_answer
    return turns


def _merged(messages: Messages, *as_user: str) -> Messages:
    """Merge consecutive user messages and consecutive assistant messages. Roles in ``as_user`` count as the user."""
    merged: Messages = []
    for message in messages:
        if message["role"] in as_user:
            message = {**message, "role": "user"}
        if merged and message["role"] == merged[-1]["role"] and message["role"] in ("user", "assistant"):
            merged[-1] = _joined(merged[-1], message)
        else:
            merged.append(message)
    return merged


def _joined(first: dict[str, Any], second: dict[str, Any]) -> dict[str, Any]:
    content = "\n\n".join(filter(None, (first["content"], second["content"])))
    calls = first.get("tool_calls", []) + second.get("tool_calls", [])
    return {**first, **second, "content": content} | ({"tool_calls": calls} if calls else {})


def _with_arguments(message: dict[str, Any], change: Callable[[Any], Any]) -> dict[str, Any]:
    """Apply ``change`` to the arguments of each call in a message."""
    if "tool_calls" not in message:
        return message
    functions = [call["function"] for call in message["tool_calls"]]
    changed = [{**function, "arguments": change(function["arguments"])} for function in functions]
    calls = [{**call, "function": function} for call, function in zip(message["tool_calls"], changed, strict=True)]
    return {**message, "tool_calls": calls}


def _as_text(arguments: Any) -> str:
    return arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)


def _as_object(arguments: Any) -> dict[str, Any]:
    """Wrap arguments that are not an object in one."""
    return arguments if isinstance(arguments, dict) else {"arguments": arguments}
