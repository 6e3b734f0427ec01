"""The changes that the page can make to a chat. Each has its request's body, and runs in one transaction.

No change replaces a message or an answer, and each raises `RequestError` if it no longer fits the chat.
"""

from __future__ import annotations

import time
from collections import Counter
from typing import Literal

import msgspec
from msgspec.structs import replace

from meshmoe.api.chats.records import (
    Attachment,
    EncodingChoice,
    FileContent,
    Mode,
    Name,
    Part,
    Settings,
    Text,
    Turn,
    included,
    last_below,
    path_to,
    title_of,
)
from meshmoe.api.chats.store import StoredChat
from meshmoe.core.errors import RequestError

INTERRUPTED = "Interrupted, because the node has stopped."
"""The note of a turn until its answer has ended."""

_ENDING_CHARS = 30


class DraftChange(msgspec.Struct):
    """A draft's new text. ``base`` is the revision of the draft that the tab knows. See `Draft` for the rest."""

    text: Text
    base: int = 0
    writer: Name = ""
    sequence: int = 0


class Change(msgspec.Struct):
    """The body of ``PATCH /mesh/chats/ID``. What it lacks stays. ``version`` is a turn to show instead."""

    title: Name | None = None
    model: Name | None = None
    mode: Mode | Literal[""] | None = None
    settings: Settings = {}
    draft: DraftChange | None = None
    version: int | None = None
    first: int | None = None


class DraftReceipt(msgspec.Struct):
    """The revision of a changed draft, and what another tab had written, which now precedes the new text."""

    revision: int
    prepended: str = ""


def change(chat: StoredChat, wanted: Change) -> DraftReceipt:
    """Apply a `Change`."""
    head = chat.head
    if wanted.title is not None and wanted.title.strip():
        head.title = " ".join(wanted.title.split())
    if wanted.model is not None:
        head.model = wanted.model
    if wanted.mode is not None:
        head.mode = wanted.mode
    if wanted.first is not None:
        head.first = wanted.first
    head.settings |= wanted.settings
    if wanted.settings or wanted.model is not None or wanted.mode is not None:
        chat.account.keep_defaults(head)
    if wanted.version is not None:
        _show(chat, last_below(chat.turns, chat.turn(wanted.version).id, head.shown_versions))
    prepended = "" if wanted.draft is None else _write_draft(chat, wanted.draft)
    chat.save()
    return DraftReceipt(head.draft.revision, prepended)


def _show(chat: StoredChat, last: int) -> None:
    """Show another path. The one that is left is remembered, and the same older turns stay left out."""
    head = chat.head
    versions = Counter(turn.parent for turn in chat.turns.values())
    path = path_to(chat.turns, last)
    for turn in (*path_to(chat.turns, head.last), *path):
        if versions[turn.parent] > 1:
            head.shown_versions[turn.parent] = turn.id
    if (first := chat.turns.get(head.first)) is not None:
        head.first = next((turn.id for turn in path if turn.parent == first.parent), first.id)
    head.last = last
    head.problem = ""
    head.branch_revision = head.advance()
    head.turns_revision = head.branch_revision


def _write_draft(chat: StoredChat, wanted: DraftChange) -> str:
    """Change the draft's text. If that would overwrite what another tab has typed meanwhile, keep both."""
    draft = chat.head.draft
    is_own = draft.writer == wanted.writer
    if is_own and wanted.sequence < draft.sequence:  # a closing tab does not wait for its earlier request
        return ""
    is_unseen = not is_own and draft.revision > wanted.base
    prepended = f"{draft.text}\n\n" if is_unseen and draft.text not in wanted.text else ""
    _use_draft(chat, len(wanted.text) - len(draft.text))
    draft.text = prepended + wanted.text
    draft.writer = wanted.writer
    draft.sequence = wanted.sequence
    draft.revision = chat.head.advance()
    return prepended


def _use_draft(chat: StoredChat, added_bytes: int) -> None:
    if not chat.head.revision:
        chat.head.used_s = time.time()
    if added_bytes > 0:
        chat.account.require_room(added_bytes)


class NewFile(FileContent):
    """The body of ``POST /mesh/chats/ID/files``. It ``replaces`` the draft's file with that id, unless that is 0."""

    name: Name = "image"
    notes: list[Name] = msgspec.field(default_factory=list)
    encoding: EncodingChoice | None = None
    replaces: int = 0


def attach(chat: StoredChat, file: NewFile) -> Attachment:
    """Add a file to the draft."""
    _use_draft(chat, len(file.text or "") + sum(map(len, file.images)) + len(file.source))
    has_text = file.text is not None
    attachment = Attachment(chat.head.advance(), file.name, has_text, len(file.images), file.notes, file.encoding)
    chat.account.put("files", chat.id, attachment.id, FileContent(file.text, file.images, file.source))
    draft = chat.head.draft
    if not file.replaces:
        draft.files.append(attachment)
    elif any(one.id == file.replaces for one in draft.files):
        draft.files = [attachment if one.id == file.replaces else one for one in draft.files]
        chat.account.remove("files", chat.id, file.replaces)
    else:
        raise RequestError("another tab has sent or removed this file", code="chat_changed", http_status=409)
    chat.save()
    return attachment


def detach(chat: StoredChat, file_id: int) -> None:
    """Remove a file from the draft, with all of its pages."""
    if _take_files(chat, [file_id]):
        chat.account.remove("files", chat.id, file_id)
        chat.save()


def _take_files(chat: StoredChat, ids: list[int]) -> list[Attachment]:
    draft = chat.head.draft
    taken = [file for file in draft.files if file.id in ids]
    draft.files = [file for file in draft.files if file.id not in ids]
    return taken


class Question(msgspec.Struct):
    """The body of ``POST /mesh/chats/ID/answer``.

    Attributes:
        action: ``send`` adds a message after ``turn``. ``edit`` and ``regenerate`` add a version of that turn.
            ``continue`` extends its answer, and ``shorten`` does so without the older half of the turns before it.
        turn: A turn that the tab shows, or 0 for the beginning of the chat.
        model: The model that shall answer; empty for the mesh's.
        mode, text: The message, for ``send``. ``edit`` has only the text.
        files: The attachments to send: of the draft, or for ``edit`` of the turn.
        takes_images: Whether the model reads images. Otherwise it gets a note in place of each.
        is_greedy: Whether a completion has temperature 0 by default.
    """

    action: Literal["send", "edit", "regenerate", "continue", "shorten"]
    turn: int = 0
    model: Name = ""
    mode: Mode = "chat"
    text: Text = ""
    files: list[int] = []
    takes_images: bool = True
    is_greedy: bool = False


def begin_answer(chat: StoredChat, question: Question) -> Turn:
    """Show the turn that a question asks to have answered, and return it. It is interrupted until `end_answer`."""
    head = chat.head
    chat.account.require_room(len(question.text))
    turn = _sent_turn(chat, question) if question.action == "send" else _existing_turn(chat, question)
    if question.action == "shorten":
        kept = included(path_to(chat.turns, turn.id), head.first)
        head.first = kept[len(kept) // 2].id
    turn = replace(_continued_by(turn, question.model), note=INTERRUPTED, is_failed=True, is_cut=True, is_full=False)
    chat.put_turn(turn)
    if head.last not in (turn.id, turn.parent):
        _show(chat, turn.id)
    head.last = turn.id
    head.model = question.model
    head.title = head.title or title_of(turn.text, turn.files) or "Chat"
    head.problem = ""
    head.used_s = time.time()
    chat.save()
    return turn


def _continued_by(turn: Turn, model: str) -> Turn:
    """Return a turn for a model to answer. What other models have written of its answer stays theirs."""
    turn = _without_empty_part(turn)
    if not turn.answer or turn.model == model:
        return replace(turn, model=model)
    part = Part(turn.model, len(turn.answer), " ".join(turn.answer[-_ENDING_CHARS:].split()))
    return replace(turn, model=model, earlier_parts=[*turn.earlier_parts, part])


def _without_empty_part(turn: Turn) -> Turn:
    """Do not name a model that was asked to continue an answer, and has added nothing."""
    if not turn.earlier_parts or turn.earlier_parts[-1].end_chars < len(turn.answer):
        return turn
    return replace(turn, model=turn.earlier_parts[-1].model, earlier_parts=turn.earlier_parts[:-1])


def _sent_turn(chat: StoredChat, question: Question) -> Turn:
    """Make a turn of the draft."""
    parent = chat.turn(question.turn).id if question.turn else 0
    files = _take_files(chat, question.files)
    if len(files) < len(question.files):
        what = "another tab has sent or removed a file of this message: check it, and send it again"
        raise RequestError(what, code="chat_changed", http_status=409)
    for file in files:
        if file.encoding is not None and file.encoding.question:
            raise RequestError(f"choose the encoding of {file.name}, or remove it", code="unknown_encoding")
    draft = chat.head.draft
    if draft.text == question.text:
        draft.text = ""
        draft.revision = chat.head.advance()
    return Turn(parent=parent, mode=question.mode, text=question.text, files=files)


def _existing_turn(chat: StoredChat, question: Question) -> Turn:
    """Return the turn that a question names, or a new version of it if its content would be replaced."""
    turn = chat.turn(question.turn)
    if question.action == "edit":
        files = [file for file in turn.files if file.id in question.files]
        return Turn(parent=turn.parent, mode=turn.mode, text=question.text, files=files)
    has_followers = any(other.parent == turn.id for other in chat.turns.values())
    if question.action != "regenerate" and has_followers:
        raise RequestError("this chat has gone on in another tab", code="chat_changed", http_status=409)
    is_answered = question.action == "regenerate" and turn.answer
    is_only_reasoning = turn.reasoning and not turn.answer  # that cannot be continued
    if is_answered or is_only_reasoning or has_followers:
        return Turn(parent=turn.parent, mode=turn.mode, text=turn.text, files=turn.files)
    return turn


def end_answer(chat: StoredChat, turn: Turn, replaced: int) -> None:
    """Store a turn whose answer has ended.

    ``replaced`` is the turn that it regenerates, or 0. That one is shown again if nothing has been generated.
    """
    if replaced and not (turn.answer or turn.reasoning or turn.is_full):
        _show(chat, last_below(chat.turns, replaced, chat.head.shown_versions))
        del chat.turns[turn.id]
        chat.account.remove("turns", chat.id, turn.id)
        chat.head.problem = turn.note if turn.is_failed else ""
    else:
        chat.put_turn(_without_empty_part(turn))
    chat.save()


class ImportedTurn(Turn):
    """A turn of an `ImportedChat`. Its ``file_ids`` name files of the draft, so that no request has all of them."""

    file_ids: list[int] = msgspec.field(default_factory=list)


class ImportedChat(msgspec.Struct):
    """The body of ``PUT /mesh/chats/ID``: a chat that an earlier release has kept in a browser."""

    title: Name
    used_s: float
    settings: Settings
    turns: list[ImportedTurn]


def import_chat(chat: StoredChat, imported: ImportedChat) -> None:
    """Add the turns that a chat lacks. Importing it again therefore changes nothing, unless it has changed too."""
    head = chat.head
    chat.account.require_room(len(msgspec.json.encode(imported)))
    is_new = not head.last
    known = {(turn.parent, turn.text, turn.answer): turn.id for turn in chat.turns.values()}
    count = len(chat.turns)
    last = 0
    for one in imported.turns:
        if (last, one.text, one.answer) in known:
            last = known[last, one.text, one.answer]
            for file_id in one.file_ids:
                detach(chat, file_id)
            continue
        fields = {name: getattr(one, name) for name in Turn.__struct_fields__}
        turn = replace(Turn(**fields), id=0, parent=last, files=_take_files(chat, one.file_ids))
        chat.put_turn(turn)
        last = turn.id
    if len(chat.turns) > count:
        _show(chat, last)
    if is_new and last:
        for file in head.draft.files:  # from an import that was interrupted
            detach(chat, file.id)
        head.title = imported.title or "Chat"
        head.used_s = imported.used_s
        head.settings = imported.settings
        head.model = chat.turns[last].model
        head.mode = chat.turns[last].mode
    chat.save()
