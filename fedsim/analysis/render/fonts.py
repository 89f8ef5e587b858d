"""Draw names in any script: with an installed font that has their letters, or else as code points."""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import cache

from matplotlib import rcParams
from matplotlib.artist import Artist
from matplotlib.font_manager import FontProperties, findfont, findSystemFonts, fontManager
from matplotlib.ft2font import FT2Font
from matplotlib.text import Text

log = logging.getLogger("fedsim")


def spell(text: str) -> str:
    """Replace each letter that no installed font has by its code point, as in `[6B65]`."""
    if text.isascii():
        return text
    return "".join(letter if _find_family(letter) is not None else f"[{ord(letter):04X}]" for letter in text)


def list_families(text: str) -> list[str]:
    """Return the font families that a text needs besides the default."""
    return [*dict.fromkeys(filter(None, map(_find_family, text)))]


def make_legible(artist: Artist) -> None:
    """Give each text of a figure, or of a part of it, the fonts that it needs."""
    for text in artist.findobj(Text):
        content = text.get_text()
        if content.isascii():
            continue
        text.set_text(spell(content))
        if families := list_families(content):
            # Matplotlib would warn of a font that has no bold letters.
            text.set(fontfamily=[*text.get_fontfamily(), *families], fontweight="normal")


def _find_family(letter: str) -> str | None:
    """Return "" if the default font has the letter, and None if no font has it."""
    if letter.isascii() or ord(letter) in _read_letters(findfont(FontProperties(family=rcParams["font.family"]))):
        return ""
    return _search_installed_fonts(letter)


@cache
def _search_installed_fonts(letter: str) -> str | None:
    for family, file in _list_installed_fonts():
        if ord(letter) in _read_letters(file):
            return family
    _suggest_font()
    return None


@cache
def _suggest_font() -> None:
    advice = "install one, such as Noto Sans CJK for Chinese, Japanese and Korean"
    log.warning("a figure shows some letters as code points, because no font has them; %s", advice)


@cache
def _list_installed_fonts() -> list[tuple[str, str]]:
    # Matplotlib's own list lacks the fonts that were installed after its first use.
    for file in {*findSystemFonts()} - {font.fname for font in fontManager.ttflist}:
        with suppress(OSError, RuntimeError):
            fontManager.addfont(file)
    # Matplotlib's Last Resort font has a box for every letter.
    fonts = {
        (font.name, font.fname)
        for font in fontManager.ttflist
        if font.style == "normal" and font.weight in (400, 500) and "Last Resort" not in font.name
    }
    return sorted(fonts, key=lambda font: ("Sans" not in font[0], font))


@cache
def _read_letters(file: str) -> frozenset[int]:
    with suppress(OSError, RuntimeError):
        return frozenset(FT2Font(file).get_charmap())
    return frozenset()
