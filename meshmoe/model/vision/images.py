"""Pictures as people send them, decoded to what a tower looks at: upright, opaque, in RGB."""

from __future__ import annotations

import io
import warnings

import numpy as np
from PIL import Image, ImageOps

from meshmoe.core.errors import RequestError

IMAGE_BYTES_MAX = 20 << 20
"""Of a file."""

PIXELS_MAX = 50_000_000
"""Of a picture: 150 MB once it is decoded."""

FORMATS = ("PNG", "JPEG", "WEBP", "GIF")


def open_image(data: bytes) -> Image.Image:
    """Decode a picture; of one that moves, the first frame.

    Args:
        data: A file in one of `FORMATS`.

    Returns:
        An RGB picture, turned as its EXIF data say; what is transparent is white.

    Raises:
        RequestError: It is too large, damaged, or none.
    """
    if len(data) > IMAGE_BYTES_MAX:
        raise RequestError(f"a picture has {len(data):,} bytes, at most {IMAGE_BYTES_MAX >> 20} MiB are read")
    try:
        with warnings.catch_warnings():  # of sizes that are checked here, and of damaged EXIF data
            warnings.simplefilter("ignore")
            image = Image.open(io.BytesIO(data), formats=FORMATS)
            width, height = image.size
            if width * height > PIXELS_MAX:
                raise RequestError(f"a picture has {width} x {height} pixels, at most {PIXELS_MAX:,} are read")
            image.load()
            return _opaque(_upright(image))
    except (RequestError, MemoryError):
        raise
    except Exception as error:  # whatever a decoder makes of damaged files
        raise RequestError(
            f"a picture cannot be read ({type(error).__name__}): send a whole PNG, JPEG, WebP or GIF file"
        ) from error


def _upright(image: Image.Image) -> Image.Image:
    try:
        return ImageOps.exif_transpose(image)
    except Exception:  # the pixels are there, whatever the notes about them are
        return image


def _opaque(image: Image.Image) -> Image.Image:
    if image.mode.startswith("I"):  # 16 bits of grey, of which Pillow would keep the lowest 8
        return Image.fromarray((np.asarray(image) >> 8).astype(np.uint8)).convert("RGB")
    if not image.has_transparency_data:
        return image.convert("RGB")
    seen = image.convert("RGBA")
    return Image.alpha_composite(Image.new("RGBA", seen.size, "white"), seen).convert("RGB")
