"""Schemas of built-in client tools. Clients offer these by type alone, because hosted models are trained on them.

Here they become ordinary functions, so their schemas must be spelled out. Tools that return only images, such as
computer use, are not included.
"""

from __future__ import annotations

from typing import Any

from meshmoe.chat.chat_body import FunctionTool
from meshmoe.chat.errors import unsupported

_TEXT = {"type": "string"}
_NUMBER = {"type": "integer"}


def _object(required: str, **properties: Any) -> dict[str, Any]:
    return {"type": "object", "properties": properties, "required": required.split()}


def _one_of(*values: str) -> dict[str, Any]:
    return {"type": "string", "enum": list(values)}


_PATH = {**_TEXT, "description": "A file or directory"}
_RANGE = {"type": "array", "items": _NUMBER, "description": "For view: the first and last line, from 1; -1 is the end"}
_FILE_TEXT = {**_TEXT, "description": "For create: the whole file"}
_OLD = {**_TEXT, "description": "For str_replace: the text to replace, which must be there exactly once"}
_NEW = {**_TEXT, "description": "For str_replace: the text that replaces it"}
_LINE = {**_NUMBER, "description": "For insert: the line behind which to insert, 0 for the beginning"}
_INSERTED = {**_TEXT, "description": "For insert: the text"}
_EDIT: dict[str, Any] = {
    "path": _PATH,
    "view_range": _RANGE,
    "file_text": _FILE_TEXT,
    "old_str": _OLD,
    "new_str": _NEW,
    "insert_line": _LINE,
}

_OLD_EDITOR = (
    "Views and edits files. What is inserted is new_str.",
    _object("command path", command=_one_of("view", "create", "str_replace", "insert", "undo_edit"), **_EDIT),
)

_ANTHROPIC: dict[str, tuple[str, dict[str, Any]]] = {
    "bash_": (
        "Runs a command in a bash session that stays open.",
        _object("", command=_TEXT, restart={"type": "boolean", "description": "Begin a new session instead"}),
    ),
    "text_editor_2024": _OLD_EDITOR,
    "text_editor_202501": _OLD_EDITOR,
    "text_editor_": (
        "Views and edits files.",
        _object(
            "command path",
            command=_one_of("view", "create", "str_replace", "insert"),
            **_EDIT,
            insert_text=_INSERTED,
        ),
    ),
    "memory_": (
        "Keeps notes in files under /memories, which are there in later conversations too. View that directory first.",
        _object(
            "command",
            command=_one_of("view", "create", "str_replace", "insert", "delete", "rename"),
            **_EDIT,
            insert_text=_INSERTED,
            old_path={**_TEXT, "description": "For rename"},
            new_path={**_TEXT, "description": "For rename"},
        ),
    ),
    "wait_": (
        "Waits for the result of a call that is still running.",
        _object("", timeout_seconds=_NUMBER),
    ),
}
"""Keyed by the prefix of the tool's type, which ends with a date."""

_OPENAI: dict[str, tuple[str, dict[str, Any]]] = {
    "shell": (
        "Runs commands in the user's shell, one after the other.",
        _object("commands", commands={"type": "array", "items": _TEXT}, timeout_ms=_NUMBER),
    ),
    "local_shell": (
        "Runs a command on the user's computer.",
        _object(
            "command",
            command={"type": "array", "items": _TEXT, "description": "The program and its arguments"},
            working_directory=_TEXT,
            timeout_ms=_NUMBER,
        ),
    ),
    "apply_patch": (
        "Creates, updates or deletes a file.",
        _object(
            "type path",
            type=_one_of("create_file", "update_file", "delete_file"),
            path=_TEXT,
            diff={
                **_TEXT,
                "description": "Lines that begin with a space (kept), - (removed) or + (added), in sections that begin "
                "with @@; for a new file all begin with +",
            },
        ),
    ),
}

_SKIPPED = (
    *("web_search", "web_fetch_", "file_search", "tool_search", "mcp", "advisor_", "clock", "image_generation"),
    *("code_execution_", "code_interpreter", "programmatic_tool_calling"),
    *("computer", "browser_", "video_read"),
)
"""Prefixes of the types that run on a vendor's servers, or return only media. Agents offer them with every request."""


def require_skippable(kind: str) -> None:
    """Raise `RequestError` for the type of a tool that the model will not see, unless agents can do without it."""
    if not kind.startswith(_SKIPPED):
        raise unsupported("tools", f"a tool of type {kind[:64]!r} is not supported: send it as a function")


def anthropic_tool(kind: str, name: str) -> FunctionTool | None:
    """Convert an Anthropic built-in tool to a function. Returns None if it is a server-side or unknown tool."""
    found = next((tool for begin, tool in _ANTHROPIC.items() if kind.startswith(begin)), None)
    return found and FunctionTool(name, *found)


def openai_tool(kind: str) -> FunctionTool | None:
    """Convert an OpenAI built-in tool to a function named after its type. Returns None if it is unknown."""
    found = _OPENAI.get(kind)
    return found and FunctionTool(kind, *found)


def openai_call(kind: str, arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the type-specific fields of a built-in tool's call item, without the ids and the status."""
    if kind == "apply_patch":
        return {"operation": arguments}
    if kind == "tool_search":
        return {"execution": "client", "arguments": arguments}
    name, *more = ("commands", "max_output_length") if kind == "shell" else ("command", "working_directory", "user")
    commands = arguments.get(name, [])
    if isinstance(commands, str):
        commands = [commands] if kind == "shell" else ["bash", "-c", commands]
    action = {name: commands, **{each: arguments.get(each) for each in ("timeout_ms", *more)}}
    return {"action": action if kind == "shell" else {"type": "exec", "env": {}, **action}}
