"""Turn a file into text: unpack it, and decode it as UTF-8 or as its key `encoding` says."""

from __future__ import annotations

import bz2
import gzip
import io
import json
import lzma
import re
import tarfile
import zipfile
import zlib
from collections.abc import Callable
from pathlib import Path

from fedsim.tabular.errors import ReadError

_DAMAGE = (OSError, EOFError, ValueError, RuntimeError, zlib.error, lzma.LZMAError, zipfile.BadZipFile)


def _decompress_zstandard(content: bytes) -> bytes:
    import pyarrow

    return bytes(pyarrow.input_stream(pyarrow.py_buffer(content), compression="zstd").read())


_DECOMPRESS: dict[bytes, Callable[[bytes], bytes]] = {
    rb"\x1f\x8b": gzip.decompress,
    rb"BZh[1-9]1AY&SY": bz2.decompress,
    rb"\xfd7zXZ\x00": lzma.decompress,
    rb"\x28\xb5\x2f\xfd": _decompress_zstandard,
}
"""By the signature with which the format begins. Names mislead: a browser may unpack a download and keep its `.gz`."""


def read_bytes(path: Path) -> bytes:
    """Return a file's content, unpacked. Raise ReadError if it is missing or damaged, or an archive of many files."""
    try:
        content = path.read_bytes()
        for signature, decompress in _DECOMPRESS.items():
            if re.match(signature, content):
                content = decompress(content)
        if content.startswith(b"PK\x03\x04") and not is_workbook(content):
            with zipfile.ZipFile(io.BytesIO(content)) as archive:
                return archive.read(_get_only_file(path, [name for name in archive.namelist() if name[-1:] != "/"]))
        if content[257:265] in (b"ustar\x0000", b"ustar  \x00"):
            with tarfile.open(fileobj=io.BytesIO(content)) as tar:
                member = tar.extractfile(_get_only_file(path, [entry.name for entry in tar if entry.isfile()]))
                return member.read() if member else b""
    except (*_DAMAGE, tarfile.TarError) as error:
        raise ReadError(path, f"cannot be read: {getattr(error, 'strerror', None) or error}") from None
    return content


def is_workbook(content: bytes) -> bool:
    """Return whether a file is an Excel workbook, which is a zip archive too."""
    return content.startswith(b"PK\x03\x04") and b"xl/workbook." in content


def _get_only_file(path: Path, names: list[str]) -> str:
    files = [name for name in names if not Path(name).name.startswith(".")]  # macOS adds hidden files.
    if len(files) != 1:
        raise ReadError(path, f"the archive holds {len(files)} files; extract the one that fedsim should read")
    return files[0]


def decode(content: bytes, path: Path, encoding: str | None = None) -> str:
    """Return a file's text without a byte order mark. Raise ReadError, with the line, if it has another encoding.

    >>> decode("Süd".encode("utf-8-sig"), Path("a.csv")), decode("Plzeň".encode("cp1250"), Path("a.csv"), "cp1250")
    ('Süd', 'Plzeň')
    """
    if encoding and not is_text_encoding(encoding):
        raise ReadError(path, f"`encoding` is {encoding!r}, but must be a name such as cp1252", option="encoding")
    try:
        text = content.decode(encoding or "utf-8").removeprefix("\ufeff")
    except UnicodeError as error:
        raise _build_error(path, encoding, content, content[: getattr(error, "start", 0)]) from None
    # These are the zeros of UTF-16 without a byte order mark, or of a binary file.
    if "\0" in text and encoding != "utf-8":
        raise _build_error(path, encoding, content, content.partition(b"\0")[0])
    # One key serves several files, such as those of a folder, and most encodings would garble UTF-8 without an error.
    if encoding and not content.isascii() and is_utf8(content) and content.decode("utf-8-sig") != text:
        advice = "set it to utf-8, and save all files that share this key as UTF-8"
        raise ReadError(path, f"is UTF-8 text, but `encoding` is {encoding}; {advice}", option="encoding")
    return text


def _build_error(path: Path, encoding: str | None, content: bytes, valid_start: bytes) -> ReadError:
    # The library looks at the byte order mark, or else at the zeros among the first bytes.
    likely = json.detect_encoding(content).replace("utf-8-sig", "utf-8")
    if likely == "utf-8":
        likely = "cp1252 (Western Windows)"
    example = "" if encoding and likely.startswith(encoding.lower()) else f", such as {likely}"
    advice = f"set `encoding` to the file's{example}, or save the file as UTF-8"
    line = len((valid_start + b" ").splitlines())
    return ReadError(path, f"is not text in {encoding or 'UTF-8'}; {advice}", line, "encoding")


def is_utf8(content: bytes) -> bool:
    """Return whether bytes are valid UTF-8."""
    return content.isascii() or content.decode(errors="ignore").encode() == content


def is_text_encoding(name: str) -> bool:
    """Return whether Python knows a text encoding by this name."""
    try:
        b" ".decode(name, errors="ignore")
    except (LookupError, ValueError):
        return False
    return True
