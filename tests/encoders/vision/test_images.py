"""Pictures as cameras, phones and programs save them become the same upright RGB pixels."""

from __future__ import annotations

import io
from typing import Any

import numpy as np
import pytest
from PIL import Image

from meshmoe.core.errors import RequestError
from meshmoe.encoders.vision.images import IMAGE_BYTES_MAX, open_image

RED, BLUE, GREY, WHITE = (255, 0, 0), (0, 0, 255), (128, 128, 128), (255, 255, 255)


def halves(left: Any, right: Any, mode: str = "RGB") -> Image.Image:
    """64 x 32 pixels in two colours."""
    image = Image.new(mode, (64, 32), left)
    image.paste(right, (32, 0, 64, 32))
    return image


def saved(image: Image.Image, form: str, **options: Any) -> bytes:
    out = io.BytesIO()
    image.save(out, form, **options)
    return out.getvalue()


def seen(data: bytes, *places: tuple[int, int]) -> list[tuple[int, ...]]:
    """Colours at some places, to the nearest 16: some formats lose a little."""
    image = open_image(data)
    assert image.mode == "RGB"
    return [tuple(min(255, round(int(one) / 16) * 16) for one in np.asarray(image)[y, x]) for x, y in places]


@pytest.mark.parametrize(
    ("form", "options"),
    [("PNG", {}), ("JPEG", {"quality": 95, "subsampling": 0}), ("WEBP", {"lossless": True}), ("GIF", {})],
)
def test_formats(form: str, options: dict[str, Any]) -> None:
    assert seen(saved(halves(RED, BLUE), form, **options), (8, 16), (56, 16)) == [RED, BLUE]


def test_the_first_frame_of_one_that_moves() -> None:
    frames = [Image.new("RGB", (64, 32), colour) for colour in (RED, BLUE)]
    data = saved(frames[0], "GIF", save_all=True, append_images=frames[1:])
    assert seen(data, (8, 16)) == [RED]


def test_it_is_turned_as_its_camera_was() -> None:
    exif = Image.Exif()
    exif[0x0112] = 6  # to be turned to the right
    data = saved(halves(RED, BLUE), "JPEG", exif=exif, quality=95, subsampling=0)
    assert open_image(data).size == (32, 64)
    assert seen(data, (16, 8), (16, 56)) == [RED, BLUE]


@pytest.mark.parametrize(
    ("image", "colours"),
    [
        (halves((*RED, 255), (*BLUE, 0), "RGBA"), [RED, WHITE]),
        (halves((128, 255), (0, 0), "LA"), [GREY, WHITE]),
        (halves(128, 255, "L"), [GREY, WHITE]),
        (halves(0x8000, 0xFFFF, "I;16"), [GREY, WHITE]),
        (halves(RED, BLUE).quantize(2), [RED, BLUE]),
        (halves(1, 0, "1"), [WHITE, (0, 0, 0)]),
    ],
)
def test_transparent_grey_and_few_colours(image: Image.Image, colours: list[tuple[int, ...]]) -> None:
    assert seen(saved(image, "PNG"), (8, 16), (56, 16)) == colours


def test_inks() -> None:
    cyan, paper = (255, 0, 0, 0), (0, 0, 0, 0)
    found = seen(saved(halves(cyan, paper, "CMYK"), "JPEG", quality=95), (8, 16), (56, 16))
    assert found == [(0, 255, 255), WHITE]


def test_a_photo_of_a_50_megapixel_camera_is_accepted() -> None:
    assert open_image(saved(Image.new("1", (8192, 6144)), "PNG")).size == (8192, 6144)


def test_what_is_refused() -> None:
    whole = saved(halves(RED, BLUE), "PNG")
    for data, why in [
        (b"", "cannot be read"),
        (b"%PDF-1.4", "cannot be read"),
        (saved(halves(RED, BLUE), "TIFF"), "PNG, JPEG, WebP or GIF"),
        (saved(Image.effect_noise((64, 64), 50), "PNG")[:-1000], "cannot be read"),
        (whole + bytes(IMAGE_BYTES_MAX), "at most 20 MiB"),
        (saved(Image.new("1", (8000, 8000)), "PNG"), "8000 x 8000 pixels"),
    ]:
        with pytest.raises(RequestError, match=why):
            open_image(data)


@pytest.mark.parametrize("mode", ["RGBA", "LA", "P"])
@pytest.mark.parametrize("inks", [[255], [0], [240], [128], [255, 0]])
def test_every_drawing_on_a_transparent_background_stays_visible(mode, inks):
    image = Image.new("RGBA", (64, 32), (0, 0, 0, 0))
    for at, ink in enumerate(inks):
        image.paste((ink, ink, ink, 255), (8 + 16 * at, 8, 10 + 16 * at, 24))
    pixels = np.asarray(open_image(saved(image.convert(mode), "PNG")).convert("L")).astype(int)
    assert all(abs(pixels[16, 8 + 16 * at] - pixels[0, 0]) >= 48 for at in range(len(inks)))


def test_a_faint_white_drawing_gets_a_black_background_and_an_outlined_one_a_white():
    faint = halves((*WHITE, 128), (*WHITE, 0), "RGBA")
    assert seen(saved(faint, "PNG"), (8, 16), (56, 16)) == [GREY, (0, 0, 0)]
    outlined = halves((0, 0, 0, 255), (0, 0, 0, 0), "RGBA")
    outlined.paste((*WHITE, 255), (2, 2, 30, 30))
    assert seen(saved(outlined, "PNG"), (8, 16), (56, 16)) == [WHITE, WHITE]
