"""Self-contained HTML reports with interactive charts, in the style of the dashboard."""

from fedsim.analysis.render.html import page

__all__ = ["page"]
