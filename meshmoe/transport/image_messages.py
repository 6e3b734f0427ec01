"""The messages with which a node has a peer encode an image (`meshmoe.node.serving.image_sharing`).

They go only to nodes that announce an `ImageOffer`. All of them take the bulk lane, so that they delay no decode step.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from meshmoe.core.messages import ByteCount, CallMessage, ShortText


class ImageFile(CallMessage, frozen=True, tag="image_file"):
    """A piece of an image file, in one raw frame. The pieces come in order, and the last one asks for the rows."""

    offset: ByteCount
    size_bytes: ByteCount
    """The size of the whole file."""
    identity: Annotated[bytes, Meta(min_length=32, max_length=32)]
    """`PreparedImage.identity`. A receiver that finds another one refuses."""


class ImageRows(CallMessage, frozen=True, tag="image_rows"):
    """A piece of an image's float32 rows, in one raw frame. The pieces come in order."""

    offset: ByteCount


class ImageRefused(CallMessage, frozen=True, tag="image_refused"):
    """The sender does not encode the image."""

    reason: ShortText


class ImageCancel(CallMessage, frozen=True, tag="image_cancel"):
    """The sender no longer waits for the rows."""


IMAGE_MESSAGES = (ImageFile, ImageRows, ImageRefused, ImageCancel)
