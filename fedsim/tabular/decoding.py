"""Read a file as text: decompress it and detect its encoding, based on its content and not on its name."""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import lzma
import re
import tarfile
import zipfile
import zlib
from pathlib import Path

from fedsim.tabular.errors import ReadError

_BYTE_ORDER_MARKS = (  # The mark of UTF-32 LE starts with the mark of UTF-16 LE, so it comes first.
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
    (codecs.BOM_UTF8, "utf-8"),
)
_UTF8_SEQUENCE = re.compile(rb"[\xc2\xc3][\x80-\xbf]|\xe2[\x80-\x82][\x80-\xbf]")
"""The UTF-8 bytes of an accented Latin letter or of punctuation. They hardly ever occur in cp1252 text."""
_OTHER_SCRIPT = re.compile(rb"(?<![A-Za-z\x80-\xff])[\x80-\xff]{3,}+(?![A-Za-z])|(?:[\x82\x83][\x40-\xff]){2,}")
"""The pattern of bytes that suggest a non-Latin encoding: a word without ASCII letters, or kana in Shift JIS."""
_DAMAGED_FILE_ERRORS = (OSError, EOFError, ValueError, RuntimeError, zlib.error, lzma.LZMAError, zipfile.BadZipFile)
_SAMPLE_BYTES = 1 << 20


def read_bytes(path: Path) -> bytes:
    """Return the content of a file. Unpack gzip, bzip2, xz, Zstandard, and a zip or tar archive of one file.

    Raises
    ------
    ReadError : the file is missing or damaged, or the archive does not hold exactly one file.
    """
    try:
        content = _decompress(path.read_bytes())
        if content[257:265] in (b"ustar\x0000", b"ustar  \x00"):
            with tarfile.open(fileobj=io.BytesIO(content)) as tar:
                member = tar.extractfile(
                    _get_only_file_in_archive(path, [entry.name for entry in tar if entry.isfile()])
                )
                return member.read() if member else b""
        if content.startswith(b"PK\x03\x04") and not is_excel_workbook(content):
            with zipfile.ZipFile(io.BytesIO(content)) as archive:
                return archive.read(
                    _get_only_file_in_archive(path, [name for name in archive.namelist() if name[-1:] != "/"])
                )
    except (*_DAMAGED_FILE_ERRORS, tarfile.TarError) as error:
        raise ReadError(path, f"cannot be read: {getattr(error, 'strerror', None) or error}") from None
    return content


def is_excel_workbook(content: bytes) -> bool:
    """Return whether a file's bytes are an Excel workbook (.xlsx)."""
    return content.startswith(b"PK\x03\x04") and b"xl/workbook." in content


def _decompress(content: bytes) -> bytes:
    if content.startswith(b"\x1f\x8b"):
        return gzip.decompress(content)
    if re.match(rb"BZh[1-9]1AY&SY", content):
        return bz2.decompress(content)
    if content.startswith(b"\xfd7zXZ\x00"):
        return lzma.decompress(content)
    if content.startswith(b"\x28\xb5\x2f\xfd"):
        import pyarrow

        return bytes(pyarrow.input_stream(pyarrow.py_buffer(content), compression="zstd").read())
    return content


def _get_only_file_in_archive(path: Path, names: list[str]) -> str:
    files = [name for name in names if not Path(name).name.startswith(".")]  # macOS adds hidden files.
    if len(files) != 1:
        raise ReadError(path, f"the archive holds {len(files)} files; extract the one that fedsim should read")
    return files[0]


def decode(content: bytes, path: Path, encoding: str | None = None) -> str:
    """Decode a file's bytes to text, and remove any byte order mark.

    Without `encoding`, the content may be UTF-8, UTF-16, UTF-32 with a byte order mark, or cp1252.

    >>> [decode("Süd".encode(name), Path("a.csv")) for name in ("utf-8-sig", "utf-16", "utf-16-be", "cp1252")]
    ['Süd', 'Süd', 'Süd', 'Süd']

    Raises
    ------
    ReadError : the content is not text, or it has another encoding.
    """
    if content.startswith(b"\xd0\xcf\x11\xe0"):
        raise ReadError(path, "is an old or encrypted Excel file; save it as .xlsx without a password, or as CSV")
    name = encoding or _detect_unicode_encoding(content)
    try:
        text = content.decode(name or "utf-8")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        if name is not None:
            raise ReadError(path, f"is not a text file in {name}: {error.reason}", line, "encoding") from None
        text = _decode_cp1252(content, path, line)
    return text.removeprefix("\ufeff")


def is_text_encoding(name: str) -> bool:
    """Return whether Python knows a text encoding by this name."""
    try:
        b" ".decode(name, errors="ignore")
    except (LookupError, ValueError):
        return False
    return True


def _detect_unicode_encoding(content: bytes) -> str | None:
    """Detect a Unicode encoding from a byte order mark or from the zero bytes of UTF-16. Return None if unknown."""
    for mark, name in _BYTE_ORDER_MARKS:
        if content.startswith(mark):
            return name
    even = content[0:4096:2]
    odd = content[1:4096:2]
    for high, low, name in ((odd, even, "utf-16-le"), (even, odd, "utf-16-be")):
        if high.count(0) > len(high) / 2 and low.count(0) < len(low) / 10:
            return name
    return None


def _decode_cp1252(content: bytes, path: Path, line: int) -> str:
    """Decode a table file that is not UTF-8 as Windows-1252, and check that the resulting text is plausible.

    The check is needed because nearly all bytes are valid in Windows-1252.
    """
    if b"\x00" in content[:_SAMPLE_BYTES]:
        raise ReadError(path, "is not a text file")
    if _UTF8_SEQUENCE.search(content):
        message = "is not valid UTF-8 in this line, and seems to mix encodings; save the file as UTF-8"
        raise ReadError(path, message, line, "encoding")
    try:
        text = content.decode("cp1252")
    except UnicodeDecodeError:
        text = None
    if text is None or _looks_like_non_cp1252_text(content[:_SAMPLE_BYTES]):
        raise ReadError(path, "is not text in UTF-8, UTF-16 or cp1252; save the file as UTF-8", line, "encoding")
    return text


def _looks_like_non_cp1252_text(sample: bytes) -> bool:
    # charset-normalizer gets only the doubtful words. In a table of numbers, it would not notice them.
    """Return whether text seems to use an encoding other than cp1252, such as one for Cyrillic or Japanese."""
    words = dict.fromkeys(_OTHER_SCRIPT.findall(sample))
    if not words:
        return False
    from charset_normalizer import from_bytes

    return not from_bytes(b" ".join(words), cp_isolation=["cp1252"])
