"""All published tables that can be reproduced."""

from collections.abc import Mapping, Sequence

from gossamer.errors import ConfigError, nearest
from gossamer.lab.reproduce import decoupled_diloco, factored_gossip, gasloc, local_mixvr
from gossamer.lab.reproduce.findings import PublishedTable

_PAPERS = (factored_gossip, gasloc, decoupled_diloco, local_mixvr)
TABLES: dict[str, PublishedTable] = {t.name: t for paper in _PAPERS for t in paper.TABLES}


def find_tables(
    name: str, tables: Mapping[str, PublishedTable] = TABLES
) -> Sequence[PublishedTable]:
    """Return the tables of a PAPER, or the one called PAPER/TABLE.

    Raises `ConfigError` naming the nearest there is.
    """
    found = [table for key, table in tables.items() if name in (key, key.partition("/")[0])]
    if found:
        return found
    papers = dict.fromkeys(key.partition("/")[0] for key in tables)
    raise ConfigError(f"unknown paper or table {name!r}; {nearest(name, [*papers, *tables])}")
