"""Decodes text files as people save them: with or without a byte-order mark, as UTF-8, UTF-16 or UTF-32."""

import codecs
import re
import unicodedata

import tomli

_MARKS = {  # The longer marks come first, because that of UTF-32 begins with that of UTF-16.
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_TYPOGRAPHIC = frozenset({"Pi", "Pf", "Pd"})
"""These are the Unicode categories of the quotation marks and dashes that word processors substitute."""


def marked_encoding(data: bytes) -> str | None:
    """Return Python's name for the encoding that a byte-order mark indicates, or None if there is no mark."""
    return next((encoding for mark, encoding in _MARKS.items() if data.startswith(mark)), None)


def decode(data: bytes, comments: bytes = b"") -> str:
    """Decode a file, and normalise its line endings. Raises ValueError with the cause and the remedy.

    `comments` has the characters that start a comment. Invalid bytes inside comments are tolerated.
    """
    encoding = marked_encoding(data) or "utf-8"
    if encoding == "utf-8" and b"\0" in data:
        raise ValueError("it contains NUL bytes, so it is probably UTF-16: save it as UTF-8")
    if comments and encoding.startswith("utf-8"):
        data = re.sub(rb"[%s][^\r\n]*" % comments, lambda match: match[0].decode(errors="replace").encode(), data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        name = encoding.removesuffix("-sig").upper()
        byte = f"0x{data[error.start]:02x}"
        raise ValueError(f"it is not {name} (byte {byte} in line {line}): save it as UTF-8") from error
    return text.replace("\r\n", "\n").replace("\r", "\n")


def toml_remedy(error: tomli.TOMLDecodeError) -> str:
    """Return advice for a common mistake, such as text pasted from a web page, or else an empty string."""
    line = next(iter(error.doc.split("\n")[error.lineno - 1 : error.lineno]), "")
    if line.lstrip().startswith(("```", "~~~")):
        return "this line is a Markdown code fence: remove it"
    if table := re.fullmatch(r"\s*\[(node|service|floating_address)\]\s*(#.*)?", line):
        return f"lb.toml has [[{table[1]}]], with two brackets, above each one"
    for character in line:
        if not character.isascii() and (not character.isprintable() or unicodedata.category(character) in _TYPOGRAPHIC):
            name = unicodedata.name(character, "a control character").lower()
            return f"the line has U+{ord(character):04X}, {name}: type the plain character"
    return ""


def printable(text: str) -> str:
    """Escape invisible characters, such as a no-break space, and control characters that a terminal would obey."""
    return "".join(character if character.isprintable() else f"\\u{ord(character):04x}" for character in text)
