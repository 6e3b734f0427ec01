"""The tools of ``POST /v1/responses``, and the changes that a ``configuration_update`` item makes to them."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import replace

from meshmoe.chat.chat_body import CustomFunction, CustomTool, FunctionTool, ToolName
from meshmoe.chat.client_tools import openai_tool, require_skippable
from meshmoe.chat.errors import wrong


class OfferedTool(msgspec.Struct, frozen=True, omit_defaults=True):
    """A tool definition. Its type decides which fields are set.

    Tools that the client runs are supported: ``function``, ``custom``, and built-in types such as ``shell``. The model
    sees a tool in a ``namespace`` under one name, with the namespace as a prefix. Tools such as ``web_search`` run on
    OpenAI's servers and are not offered to the model.
    """

    type: str
    name: ToolName | None = None
    description: str | None = None
    parameters: dict[str, Any] | None = None
    strict: bool | None = None
    format: dict[str, Any] | None = None
    environment: dict[str, Any] | None = None
    execution: str | None = None
    tools: list[OfferedTool] | None = None

    def as_function(self, name: str) -> FunctionTool | None:
        """Convert the tool to a function called ``name``. Returns None for a server-side tool.

        Raises:
            RequestError: Its type is unknown.
        """
        if self.type == "function":
            return FunctionTool(name, self.description, self.parameters, self.strict)
        if self.type == "custom":
            return CustomTool(CustomFunction(name, self.description, self.format)).function
        if self.type == "tool_search" and self.execution == "client":
            return FunctionTool(name, self.description, self.parameters)
        if str((self.environment or {}).get("type")).startswith("container"):
            return None
        if (function := openai_tool(self.type)) is None:
            require_skippable(self.type)
        return function


class _ToolReference(msgspec.Struct, frozen=True):
    """Names a tool, a namespace, or with only a type a built-in tool."""

    type: str
    name: str | None = None
    namespace: str | None = None

    def selects(self, tool: OfferedTool, namespace: str | None) -> bool:
        """Return whether it means this tool, which is in ``namespace``."""
        if self.type == "namespace":
            return namespace == self.name
        return (tool.type, namespace) == (self.type, self.namespace) and self.name in (None, tool.name)


class _ToolEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A new tool, or one that the conversation has had before."""

    definition: OfferedTool | None = None
    reference: _ToolReference | None = None


class ToolUpdate(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The ``tools`` field of a ``configuration_update`` item."""

    add: list[_ToolEntry] | None = None
    remove: list[_ToolReference] | None = None
    replace: list[_ToolEntry] | None = None


class Toolbox:
    """The tools that the model may call, as the items of a conversation change them.

    Attributes:
        active: Those after the items so far. A later definition of a name overrides an earlier one.
    """

    def __init__(self, tools: list[OfferedTool]) -> None:
        self.active = list(tools)
        self._known = list(tools)

    def add(self, tools: list[OfferedTool]) -> None:
        """Define further tools."""
        self.active += tools
        self._known += tools

    def update(self, update: ToolUpdate, where: str) -> None:
        """Apply an update. Raises `RequestError`, which names the field ``where``."""
        if update.replace is not None:
            self.active = []
        for reference in update.remove or ():
            self.active = _selected(self.active, reference, is_inverted=True)
        for entry in [*(update.replace or ()), *(update.add or ())]:
            if entry.definition is not None:
                self.add([entry.definition])
            elif entry.reference is not None and (restored := _selected(self._known, entry.reference)):
                self.active += restored
            elif entry.reference is None or entry.reference.type in ("function", "custom", "namespace"):
                raise wrong(where, "an entry neither has a definition, nor refers to a tool that was defined before")


def _selected(tools: list[OfferedTool], reference: _ToolReference, *, is_inverted: bool = False) -> list[OfferedTool]:
    """Return the tools that a reference means, or all others."""
    found = []
    for tool in tools:
        if tool.type != "namespace":
            found += [tool] if reference.selects(tool, None) != is_inverted else []
        elif members := [one for one in tool.tools or () if reference.selects(one, tool.name) != is_inverted]:
            found.append(replace(tool, tools=members))
    return found


def joined(namespace: str | None, name: str) -> str:
    """Return the name under which the model sees a function in a namespace."""
    return f"{namespace}__{name}" if namespace else name


def functions_of(tools: list[OfferedTool]) -> dict[str, tuple[str | None, OfferedTool, FunctionTool]]:
    """Return the namespace, tool and function of each supported tool, keyed by the name that the model sees."""
    found: dict[str, tuple[str | None, OfferedTool, FunctionTool]] = {}
    for tool in tools:
        group = tool.name if tool.type == "namespace" else None
        for each in tool.tools or () if tool.type == "namespace" else (tool,):
            if each.name is None and each.type in ("function", "custom"):
                raise wrong("tools", f"a {each.type} tool has no name")
            function = each.as_function(joined(group, each.name or each.type))
            if function is not None:
                found[function.name] = group, each, function
    return found
