"""Decodes image files into the form that a vision encoder takes: upright, opaque RGB."""

from __future__ import annotations

import io
import math
import warnings
from contextlib import suppress

import numpy as np
from PIL import ExifTags, Image, ImageOps

from meshmoe.core.errors import RequestError

IMAGE_BYTES_MAX = 20 << 20
"""The size limit of an image file."""

_PIXELS_MAX = 51_000_000
"""The pixel limit of an image, which takes 200 MB once it is decoded. A 50-megapixel camera has up to 8192 x 6144."""

_DECODING_BYTES = 8
_TRANSPARENT_DECODING_BYTES = 20
"""The memory for each pixel while an image is decoded and scaled. Pillow keeps four bytes, and copies them."""

_FORMATS = ("PNG", "JPEG", "WEBP", "GIF")

_BACKGROUNDS = (255, 0, 128)
"""The gray levels that may fill transparent areas, in order of preference. Models were trained with white."""

_CONTRAST_MIN = 48
"""The difference in gray levels below which a line is hard to see."""

_HIDDEN_SHARE_MAX = 0.01
"""The share of an outline that may be that faint, as highlights and the artifacts of compression are."""


def decoding_bytes(data: bytes) -> int:
    """Return the memory that an image file takes until it is scaled down, or 0 if `open_image` refuses it."""
    with suppress(Exception), warnings.catch_warnings(action="ignore"):
        image = Image.open(io.BytesIO(data), formats=_FORMATS)
        pixels = image.width * image.height
        if pixels <= _PIXELS_MAX:
            return pixels * (_TRANSPARENT_DECODING_BYTES if image.has_transparency_data else _DECODING_BYTES)
    return 0


def open_image(data: bytes) -> Image.Image:
    """Decode a file in one of `_FORMATS`: an image, or the first frame of an animation.

    Returns:
        An RGB image, rotated according to its EXIF data. Transparent areas get the color of `_background`.

    Raises:
        RequestError: The file is too large, damaged, or not an image.
    """
    if len(data) > IMAGE_BYTES_MAX:
        raise RequestError(f"an image has {len(data):,} bytes, and may have at most {IMAGE_BYTES_MAX >> 20} MiB")
    try:
        with warnings.catch_warnings():  # Pillow warns about sizes, which are checked here, and bad EXIF data
            warnings.simplefilter("ignore")
            image = Image.open(io.BytesIO(data), formats=_FORMATS)
            width, height = image.size
            if width * height > _PIXELS_MAX:
                raise RequestError(f"an image has {width} x {height} pixels, and may have at most {_PIXELS_MAX:,}")
            image.load()
            return _opaque(_upright(image))
    except (RequestError, MemoryError):
        raise
    except Exception as error:  # decoders raise all kinds of errors for damaged files
        raise RequestError(
            f"an image cannot be read ({type(error).__name__}): send a complete PNG, JPEG, WebP or GIF file"
        ) from error


def fitting_size(width: int, height: int, side: int, tokens_max: int) -> tuple[int, int]:
    """Return the size in pixels at which an image takes at most ``tokens_max`` squares with this ``side``.

    An image that fits keeps its size. Any other gets whole squares, so that an image processor has nothing to round.
    It never becomes more elongated, because processors limit the aspect ratio. The arithmetic is in integers, so every
    machine finds the same size.
    """
    if -(-width // side) * -(-height // side) <= tokens_max:
        return width, height
    short, long = sorted((width, height))
    short_squares = max(1, math.isqrt(tokens_max * short // long))
    long_squares = min(tokens_max // short_squares, short_squares * long // short)
    if width < height:
        return side * short_squares, side * long_squares
    return side * long_squares, side * short_squares


def _upright(image: Image.Image) -> Image.Image:
    with suppress(Exception):  # damaged metadata does not make the pixels unusable
        if image.getexif().get(ExifTags.Base.Orientation, 1) != 1:  # otherwise it would only be copied
            return ImageOps.exif_transpose(image)
    return image


def _opaque(image: Image.Image) -> Image.Image:
    if image.mode.startswith("I"):  # 16-bit grayscale, which Pillow would clip to 8 bits
        return Image.fromarray((np.asarray(image) >> 8).astype(np.uint8)).convert("RGB")
    if not image.has_transparency_data:
        return image if image.mode == "RGB" else image.convert("RGB")
    seen = image.convert("RGBA")
    opaque = Image.new("RGB", seen.size, _background(seen))
    opaque.paste(seen, mask=seen)
    return opaque


def _background(image: Image.Image) -> tuple[int, int, int]:
    """Choose the first of `_BACKGROUNDS` that hides hardly any of an RGBA image's outlines, or else the fewest.

    Only the pixels that touch a transparent area count, so the white inside a black outline does not matter.
    """
    alpha = np.asarray(image.getchannel("A"))
    is_clear = np.pad(alpha <= alpha.min() // 2 + alpha.max() // 2, 1)
    touches_clear = is_clear[:-2, 1:-1] | is_clear[2:, 1:-1] | is_clear[1:-1, :-2] | is_clear[1:-1, 2:]
    outline = np.asarray(image.convert("L"))[touches_clear & ~is_clear[1:-1, 1:-1]].astype(np.int16)
    hidden = {gray: np.count_nonzero(abs(outline - gray) < _CONTRAST_MIN) for gray in _BACKGROUNDS}
    gray = min(_BACKGROUNDS, key=lambda gray: max(hidden[gray], _HIDDEN_SHARE_MAX * len(outline)))
    return gray, gray, gray
