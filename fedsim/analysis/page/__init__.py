"""Self-contained HTML reports with interactive charts, in the style of the dashboard."""

from fedsim.analysis.page.page import page

__all__ = ["page"]
