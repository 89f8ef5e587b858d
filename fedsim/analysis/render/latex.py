"""Tables in LaTeX. They need only booktabs, and take a smaller font if they are wider than the line."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import accumulate
from textwrap import fill

from fedsim.analysis.views.cells import CellText
from fedsim.analysis.views.table import Table

TITLE_WRAP_LENGTH = 20
"""Column titles in LaTeX are wrapped at this many characters."""
_GREEK = (
    "alpha beta gamma delta varepsilon zeta eta theta iota kappa lambda mu nu xi pi rho sigma tau phi chi psi omega"
)
_CAPITALS = "Gamma Delta Theta Lambda Xi Pi Sigma Phi Psi Omega"
_SIGNS = "mu pm times leq geq approx infty rightarrow dagger ell bigtriangledown uparrow downarrow"
_MATH_SYMBOLS = dict(
    zip("αβγδεζηθικλμνξπρστφχψωΓΔΘΛΞΠΣΦΨΩµ±×≤≥≈∞→†ℓ▽↑↓", f"{_GREEK} {_CAPITALS} {_SIGNS}".split(), strict=True)
)
"""The LaTeX commands of characters that pdflatex cannot read."""
_FIT_TO_LINE = r"""\def\iftoowide#1{\sbox0{\results}\ifdim\wd0>\linewidth#1\fi}%
\iftoowide{\setlength{\tabcolsep}{4pt}}\iftoowide{\small}\iftoowide{\footnotesize}%
\iftoowide{\scriptsize}\iftoowide{\setlength{\tabcolsep}{2.5pt}}\iftoowide{\tiny}%
\results\endgroup
"""
_OR_CODE = r"""% Without the package CJK, pdfLaTeX prints the code point of a letter that it lacks.
\begingroup\def\orcode#1#2{\ifdefined\pdftexversion\unless\ifdefined\CJK
\unless\ifcsname u8:\detokenize{#1}\endcsname\expandafter\def\csname u8:\detokenize{#1}\endcsname{{[#2]}}\fi\fi\fi}%
"""


def escape_latex(text: str) -> str:
    r"""Escape text for a LaTeX table cell.

    >>> print(escape_latex("fedavg:normalise=inverse_probability & 95 %"))
    fedavg:normalise=inverse\_probability \& 95 \%
    """
    replacements = {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"}
    replacements |= {"<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}", '"': r'\texttt{"}'}
    replacements |= {"²": r"\textsuperscript{2}", "–": "--", "°": r"$^\circ$"}
    replacements |= {letter: rf"$\{name}$" for letter, name in _MATH_SYMBOLS.items()}
    replacements |= {letter: f"\\{letter}" for letter in "&%$#_{}"}
    escaped = "".join(replacements.get(letter, letter) for letter in " ".join(text.split()))
    # A leading [ or * would be read as an argument of the preceding line break or rule.
    return "{}" + escaped if escaped.startswith(("[", "*")) else escaped


def render_latex(*tables: Table, caption: bool = False) -> str:
    """Return a `tabular` for each table, after comments that give the facts for a caption.

    With `caption`, the first table's title and notes are typeset below the last. They are no numbered caption,
    because the document that inputs the file may have its own, and may have no float.
    """
    parts = ["\n".join(_write_table(replace(table, notes=()) if caption else table)) for table in tables]
    text = parts[0] if len(parts) == 1 else "\\par\\medskip\n".join(f"\\noindent\n{part}" for part in parts)
    if caption and tables:
        text += _write_caption(tables[0])
    return _define_missing_letters(text)


def _define_missing_letters(text: str) -> str:
    """Let pdfLaTeX, which stops at a letter that the document has not set up, print its code point instead."""
    letters = sorted({letter for letter in text if letter > "\xff"})
    if not letters:
        return text
    definitions = "".join(rf"\orcode{{{letter}}}{{{ord(letter):04X}}}%" + "\n" for letter in letters)
    return f"{_OR_CODE}{definitions}{text}\\endgroup\n"


def _write_caption(table: Table) -> str:
    texts = [table.title, *table.notes]
    if (tuned := table.appendix) is not None:
        # Of the table of tuning, the columns after the runs and the chosen values limit a verdict.
        limits = "; ".join(f"{row[0]}: {', '.join(dict.fromkeys(map(str, row[3:])))}" for row in tuned.rows)
        texts += [tuned.title, f"{' and '.join(tuned.header[3:]).capitalize()} of {limits}"]
    notes = (text if text.endswith(".") else f"{text}." for text in texts if text)
    # A backtick would become an opening quotation mark.
    sentences = [escape_latex(note.replace("`", "")) for note in notes]
    body = "\n".join(sentences)
    return f"\\par\\smallskip\\noindent\\parbox{{\\linewidth}}{{\\footnotesize\\raggedright\n{body}}}\\par\n"


def _write_table(table: Table) -> Iterator[str]:
    notes = [table.title, *table.notes]
    if (more := table.appendix) is not None:
        notes.append(f"{more.title} ({'; '.join(more.header[1:])}):")
        notes += [f"{name}: {'; '.join(map(str, cells))}." for name, *cells in more.rows]
    yield from (f"% {escape_latex(note)}" for note in notes if note)
    yield from (r"% Needs \usepackage{booktabs} in the preamble.", r"\begingroup", r"\def\results{%")
    stub = table.stub
    count = len(table.header)
    yield from (rf"\begin{{tabular}}{{@{{}}{'l' * stub}{'c' * (count - stub)}}}", r"\toprule")
    for spans in [*table.list_spans()][:-1]:
        yield _join([""] * stub + [rf"\multicolumn{{{width}}}{{c}}{{{escape_latex(text)}}}" for text, width in spans])
        ends = zip(spans, accumulate(width for _, width in spans), strict=True)
        yield "".join(rf"\cmidrule(lr){{{stub + end - width + 1}-{stub + end}}}" for (text, width), end in ends if text)
    yield _join(map(_format_heading, table.header))
    columns = zip(*(row[stub:] for row in table.rows if len(row) == count), strict=True)
    marks = [max((getattr(cell, "mark", "") for cell in cells), key=lambda m: (len(m), "▽" in m)) for cells in columns]
    for previous, row in zip(((), *table.rows), table.rows, strict=False):
        if not previous or len(row) < count:
            yield r"\midrule"
        elif stub > 1 and row[0] != previous[0]:
            yield r"\addlinespace"
        names = [
            "" if k + 1 < stub and row[: k + 1] == previous[: k + 1] else escape_latex(str(row[k])) for k in range(stub)
        ]
        if len(row) < count:
            names = [rf"\multicolumn{{{count}}}{{@{{}}l}}{{\emph{{{names[0]}}}}}"]
        yield _join([*names, *map(_format_cell, row[stub:], marks)])
    yield from (r"\bottomrule", r"\end{tabular}}%", _FIT_TO_LINE)


def _join(cells: Iterable[str]) -> str:
    return " & ".join(cells) + r" \\"


def _format_heading(text: str) -> str:
    wrapped = fill(text, TITLE_WRAP_LENGTH, break_long_words=False)
    lines = [escape_latex(line) for line in re.sub(r"\n(?=[↑↓])", " ", wrapped).splitlines()]
    return r"\shortstack{" + r"\\".join(lines) + "}" if len(lines) > 1 else escape_latex(text)


def _format_number(text: str) -> str:
    digits, _, power = text.replace(">", "{>}").partition("e")
    return rf"{digits}{{\cdot}}10^{{{int(power)}}}" if power else digits


def _format_mark(mark: str) -> str:
    symbols = mark.replace("†", r"\dagger").replace("▽", r"{\scriptscriptstyle\bigtriangledown}")
    return f"$^{{{symbols}}}$"


def _format_cell(cell: str | CellText, widest_mark: str) -> str:
    if isinstance(cell, str):
        return re.sub(r"(?<!\w)-(?=\d)", "$-$", escape_latex(cell))
    if not cell.mean:
        return escape_latex(cell.note)
    text = _format_number(cell.mean)
    text = rf"\mathbf{{{text}}}" if cell.bold else text
    text += rf"{{\scriptstyle\,\pm\,{_format_number(cell.spread)}}}" if cell.spread else ""
    # Each cell leaves room for its column's widest mark, so the numbers stay aligned and clear of the next column.
    mark = rf"\rlap{{{_format_mark(cell.mark)}}}" if cell.mark else ""
    mark += rf"\phantom{{{_format_mark(widest_mark)}}}" if widest_mark else ""
    note = rf"\\\scriptsize({escape_latex(cell.note)})"
    return (
        rf"\begin{{tabular}}[t]{{@{{}}c@{{}}}}${text}${mark}{note}\end{{tabular}}" if cell.note else f"${text}${mark}"
    )
