"""A process's folder and the URL of its copy; a supervisor needs them without PyTorch."""

import re
from pathlib import Path
from typing import NamedTuple

from gossamer.cluster.bucket.url_store import UrlStore
from gossamer.core.redaction import COPIED_TO, HIDDEN, split_query, without_secrets


class Home(NamedTuple):
    """A process's folder, and the URL that its files are copied to."""

    folder: Path
    url: str | None = None

    @classmethod
    def of(cls, given: Path | str) -> Home:
        """Return the home for a folder, a URL, or both with `COPIED_TO` between them.

        Files for s3://bucket/run are written to runs/s3/bucket/run first. Raises `ConfigError` if
        no installed package can write to the URL.
        """
        if "://" not in str(given):
            return cls(Path(given))
        folder, _, url = str(given).rpartition(COPIED_TO)
        shown, _ = split_query(UrlStore(url).shown)
        if folder:
            return cls(Path(folder), url)
        scheme, _, location = re.sub(f":?{re.escape(HIDDEN)}", "", shown).partition("://")
        parts = [re.sub(r"[^\w.={}+-]", "-", part) for part in location.lstrip("@").split("/")]
        return cls(Path("runs", scheme, *(part for part in parts if part.strip("."))), str(given))

    def below(self, name: str, *, run_id: str) -> Home:
        """Return the home of a subfolder; "{run}" is replaced by the start of the run's id."""
        folder = Path(str(self.folder).replace("{run}", run_id[:8])) / name
        if self.url is None:
            return Home(folder)
        location, query = split_query(self.url.replace("{run}", run_id[:8]))
        return Home(folder, f"{location.rstrip('/')}/{name}{query}")

    def __repr__(self) -> str:
        return f"Home({self.folder!r}, {self.url and without_secrets(self.url)!r})"
