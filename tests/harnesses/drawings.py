"""A check of a page's figures without a browser: Bokeh's Python classes validate their parts."""

import json
from typing import Any

from bokeh import models, plotting

from gossamer.report.drawing.page import Page


def check_drawings(page: Page) -> None:
    """Fail for an unknown glyph, property, source or column, or if a live update has others."""
    items = json.loads(page.html().split('id="items">')[1].split("</script>")[0])
    assert items["drawings"]
    assert items["columns"] == json.loads(page.news())["columns"]
    figure = plotting.figure()
    for name, drawing in items["drawings"].items():
        sources = items["columns"][name]
        for part in drawing["x"]["range"], drawing["y"]["range"], *drawing["annotations"]:
            _built(part, sources)
        for part in drawing["glyphs"]:
            getattr(figure, part.pop("glyph"))(**_built(part, sources))


def _built(part: Any, sources: dict[str, Any]) -> Any:
    if not isinstance(part, dict):
        return part
    properties = {key: _built(value, sources) for key, value in part.items()}
    if "source" in part:
        columns = sources[part["source"]]
        used = {value.get("field") for value in part.values() if isinstance(value, dict)}
        assert used <= {*columns, None}
        properties["source"] = models.ColumnDataSource(columns)
    if "model" in part:
        return getattr(models, properties.pop("model"))(**properties)
    return properties
