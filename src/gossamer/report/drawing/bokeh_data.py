"""A figure as plain data, which `data/page/report.js` draws with BokehJS.

Bokeh's Python classes take a quarter of a second for a figure, and each launch ends with a page of
over twenty. The names of glyphs, models and their properties are Bokeh's.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

Model = dict[str, Any]


def model(name: str, properties: Mapping[str, Any]) -> Model:
    """Return a Bokeh model, such as a range or a label."""
    return {"model": name, **properties}


def columns_as(columns: Mapping[str, str]) -> dict[str, Any]:
    """Return properties whose values are in the named columns of a source."""
    return {name: {"field": column} for name, column in columns.items()}


def between(start: float, end: float) -> Model:
    """Return an axis's fixed range."""
    return model("Range1d", {"start": start, "end": end})


@dataclass
class DrawnAxis:
    """An axis; by default its range and ticks follow the data.

    Args:
        tick_names: a text for each of the `ticks`, in place of its number.
        has_exponents: large numbers are written with powers of ten.
    """

    label: str = ""
    range: Model = field(default_factory=lambda: model("DataRange1d", {}))
    ticks: Sequence[int] | None = None
    tick_names: Sequence[str] = ()
    is_logarithmic: bool = False
    has_exponents: bool = True


@dataclass
class Drawing:
    """A figure's axes and parts. A part's `source` is a name in its `Plot.columns`."""

    x: DrawnAxis
    y: DrawnAxis
    max_width: int | None = None
    glyphs: list[dict[str, Any]] = field(default_factory=list)
    hovers: list[dict[str, Any]] = field(default_factory=list)
    annotations: list[Model] = field(default_factory=list)

    def add(self, glyph: str, source: str, properties: Mapping[str, Any]) -> int:
        """Add a glyph, such as "line", and return its index."""
        self.glyphs.append({"glyph": glyph, "source": source, **properties})
        return len(self.glyphs) - 1

    def hover(
        self, glyphs: list[int], tooltips: list[tuple[str, str]], *, has_button: bool = True
    ) -> None:
        """Show these titles and values while the pointer is on one of the glyphs."""
        self.hovers.append({"glyphs": glyphs, "tooltips": tooltips, "visible": has_button})
