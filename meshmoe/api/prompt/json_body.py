"""Decodes a JSON request body into a struct, with errors that name the field or the position."""

from __future__ import annotations

import json
import re

import msgspec

from meshmoe.chat.errors import wrong
from meshmoe.core.errors import RequestError
from meshmoe.core.nesting import NestingError, parse_json, parse_lenient_json

_AT_FIELD = re.compile(r"(?P<what>.*) - at (?:`key` in )?`\$\.?(?P<path>.*)`\Z", re.DOTALL)
_NO_NUMBER = re.compile(r'"\s*[+-]?(?:nan|inf(?:inity)?)\s*"', re.IGNORECASE)
_HALF = re.compile("[\ud800-\udfff]")
_MISSING = re.compile(r"Object missing required field `(?P<field>\w+)`")


def decode_json[Decoded](data: bytes, body_type: type[Decoded]) -> Decoded:
    """Parse a JSON body, ignoring the fields that ``body_type`` lacks. Raises `RequestError`."""
    encoding = json.detect_encoding(data)
    try:
        # Other encodings, and byte order marks, occur only in files saved by an editor.
        return _decode(data if encoding == "utf-8" else data.decode(encoding), body_type)
    except NestingError as error:
        raise RequestError(f"the body is not usable JSON: {error}; flatten it", code="invalid_json") from None
    except msgspec.ValidationError as error:
        raise _wrong_field(str(error)) from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        if (whole := _whole_characters(data)) != data:
            return decode_json(whole, body_type)
        raise RequestError(f"the body is not valid JSON: {_position(data, error)}", code="invalid_json") from None


def _decode[Decoded](text: bytes | str, body_type: type[Decoded]) -> Decoded:
    """Decode JSON into a struct, with lenient numbers.

    8.0 is accepted as an integer, because some languages have no integer type. "0.5" is accepted as a number in fields
    that cannot be strings, because forms and templates produce such values.
    """
    try:
        return parse_json(text, body_type)
    except msgspec.ValidationError:
        numbers = _NO_NUMBER.sub('""', text if isinstance(text, str) else text.decode())
        msgspec.json.decode(numbers, type=body_type, strict=False)  # raises where "nan" stands for a number
        return msgspec.json.decode(text, type=body_type, strict=False)


def _whole_characters(data: bytes) -> bytes:
    """Replace lone surrogates, as browsers do. A client that cut a string inside a pair would resend it forever."""
    try:
        text = json.dumps(parse_lenient_json(data), ensure_ascii=False)
    except ValueError:
        return data
    if not _HALF.search(text):
        return data
    return text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace").encode()


def _wrong_field(text: str) -> RequestError:
    """Turn msgspec's message into one that begins with the field's name."""
    match = _AT_FIELD.match(text)
    what, path = (match["what"], match["path"]) if match else (text, "")
    what = what.replace("`", "").replace(" | null", "")
    missing = _MISSING.match(text)
    if missing:
        path = f"{path}.{missing['field']}" if path else missing["field"]
        return RequestError(f"{path} is missing", param=path, code="missing_required_parameter")
    if not path:
        return RequestError(f"the body must be a JSON object: {_lower_first(what)}", code="invalid_type")
    return wrong(path, _lower_first(what))


def _lower_first(text: str) -> str:
    return text[:1].lower() + text[1:]


def _position(data: bytes, error: Exception) -> str:
    """Describe where the JSON is malformed. The standard library reports lines and columns, and msgspec does not."""
    if not data.strip():
        return "it is empty"
    try:
        parse_lenient_json(data)
    except json.JSONDecodeError as located:
        return f"{_lower_first(located.msg)}, line {located.lineno} column {located.colno}"
    except UnicodeDecodeError as located:
        return f"it is not UTF-8, byte {located.start}"
    except ValueError:
        pass
    # The lenient parser of the standard library takes NaN, which is not JSON text.
    return _lower_first(str(error).removeprefix("JSON is malformed: "))
