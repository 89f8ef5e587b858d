"""One renderer for each format, and one palette. A renderer knows tables and charts, but no run."""
