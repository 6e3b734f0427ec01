"""What a chat consists of. These records are stored as JSON, so a new field needs a default.

A chat is a tree of turns. Editing or regenerating a turn adds a sibling, which the page calls a version. One path from
the root is shown, and a request has exactly the turns of that path.
"""

from __future__ import annotations

import time
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

type Mode = Literal["chat", "continue"]
type Name = Annotated[str, Meta(max_length=1024)]
type Text = Annotated[str, Meta(max_length=4 << 20)]
type SettingName = Literal["system", "reasoning", "max_tokens", "temperature", "top_p", "top_k", "min_p", "seed"]
type Settings = dict[SettingName, Text]
"""The values of the page's form. An empty one means the model's default."""

_TITLE_CHARS = 60


class FileContent(msgspec.Struct):
    """What a model gets of an attached file: its ``text``, and ``images`` as data URLs. An image has no text.

    A text file with an `EncodingChoice` also has its ``source`` in base64, so that it can be read in another encoding.
    """

    text: str | None = None
    images: list[Annotated[str, Meta(pattern="^data:")]] = []
    source: str = ""


class EncodingChoice(msgspec.Struct):
    """The menu of a text file whose encoding is not certain.

    Attributes:
        menu: Identifies the menu, which stays while the attachment is replaced.
        chosen: The encoding that was guessed or chosen, if any.
        likely: The encodings at the top of the menu, each with a sample of the text.
        question: Why the file has no text until the user chooses another encoding; empty if it has one.
    """

    menu: Name
    chosen: Name = ""
    likely: Annotated[dict[Name, Name], Meta(max_length=16)] = {}
    question: Annotated[str, Meta(max_length=4096)] = ""


class Attachment(msgspec.Struct):
    """An attached file, whose `FileContent` is stored apart. ``notes`` say what its text lacks."""

    id: int
    name: Name
    has_text: bool = False
    image_count: int = 0
    notes: list[str] = []
    encoding: EncodingChoice | None = None


class Part(msgspec.Struct):
    """A part of an answer that another model has continued. It ends after ``end_chars``, with the words ``ending``."""

    model: Name
    end_chars: int
    ending: str


class Turn(msgspec.Struct, kw_only=True):
    """A message and its answer.

    Attributes:
        id: Unique in its chat. Later turns have higher ones.
        parent: The turn before it, or 0.
        revision: The chat's revision when the turn was last changed.
        model: The model that has written the end of the answer; empty for the mesh's.
        earlier_parts: What other models have written before that.
        mode: Whether the text is a message, or a beginning that the model continues without the other turns.
        note: The line below the answer: its speed, or why it has ended early.
        is_failed: Whether the note is an error.
        is_cut: Whether the answer can be continued.
        is_full: Whether the model's context was too short for it.
    """

    id: int = 0
    parent: int = 0
    revision: int = 0
    model: Name = ""
    earlier_parts: list[Part] = []
    mode: Mode = "chat"
    text: str = ""
    files: list[Attachment] = []
    answer: str = ""
    reasoning: str = ""
    note: str = ""
    is_failed: bool = False
    is_cut: bool = False
    is_full: bool = False


class Draft(msgspec.Struct):
    """The next message.

    Attributes:
        revision: The chat's revision when the text was last changed.
        writer, sequence: The tab that has changed it, and the number of that change among the tab's own.
    """

    text: str = ""
    files: list[Attachment] = []
    revision: int = 0
    writer: str = ""
    sequence: int = 0


class Head(msgspec.Struct, kw_only=True):
    """A chat without its turns.

    Attributes:
        revision: Rises with every change; 0 for a chat that is not stored.
        turns_revision: The revision at which a turn was last added or changed.
        branch_revision: The revision at which another of the existing paths was last shown.
        used_s: The Unix time of its last message, by which chats are listed.
        model: The model for the next answer; empty for the mesh's.
        mode: The mode of the next message; empty to choose it by the model.
        last: The last turn that is shown, or 0.
        first: The first turn that the model gets, if older ones are left out and this one is shown.
        shown_versions: For each turn with several versions after it, or 0, the one that was shown there last.
        problem: Why the last attempt to regenerate an answer has produced nothing.
    """

    revision: int = 0
    turns_revision: int = 0
    branch_revision: int = 0
    used_s: float = 0.0
    title: str = ""
    model: str = ""
    mode: Mode | Literal[""] = ""
    settings: Settings = {}
    draft: Draft = msgspec.field(default_factory=Draft)
    last: int = 0
    first: int = 0
    shown_versions: dict[int, int] = {}
    problem: str = ""

    def advance(self) -> int:
        """Begin a new revision, and return it.

        It follows the clock in microseconds, so that a chat never repeats a revision of a deleted one with its id.
        """
        self.revision = max(self.revision + 1, time.time_ns() // 1000)
        return self.revision


class Defaults(Head):
    """What an account's new chats begin with. ``unsent`` has, by their ids, the latest empty chats' own choices."""

    unsent: dict[str, Head] = msgspec.field(default_factory=dict)


def choices_of(head: Head) -> Head:
    """Return the head of an empty chat with the same model, mode and settings."""
    return Head(model=head.model, mode=head.mode, settings=dict(head.settings))


def title_of(text: str, files: list[Attachment]) -> str:
    """Return the title for a chat that begins with a message. It is empty only for an empty message."""
    words = text[: 100 * _TITLE_CHARS].split() or [file.name for file in files]
    return " ".join(words)[:_TITLE_CHARS]


def path_to(turns: dict[int, Turn], last: int) -> list[Turn]:
    """List the turns from the beginning of a chat to the turn ``last``."""
    path = []
    while last:
        path.append(turns[last])
        last = turns[last].parent
    return path[::-1]


def last_below(turns: dict[int, Turn], top: int, shown_versions: dict[int, int]) -> int:
    """Return the end of the path that was last shown after the turn ``top``. If none was, it is the newest one."""
    newest = {turn.parent: turn.id for turn in turns.values()}
    while top in newest:
        top = shown if (shown := shown_versions.get(top, 0)) in turns else newest[top]
    return top


def included(path: list[Turn], first: int) -> list[Turn]:
    """Return the turns of a path that the model gets, given `Head.first`."""
    start = next((index for index, turn in enumerate(path) if turn.id == first), 0)
    return path[start:]
