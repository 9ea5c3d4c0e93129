"""An HTML page about runs, with interactive figures, that works without a network.

`PageServer` serves it on loopback, to requests that have its token.
"""

import hashlib
import json
import secrets
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import cached_property
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib import resources
from typing import Any
from urllib.parse import parse_qs, urlsplit

import numpy as np

from gossamer.core.files.atomic import to_json
from gossamer.core.metrics import GOODPUT_MEANING
from gossamer.core.shell import needs_extra, printable
from gossamer.core.units import format_duration
from gossamer.errors import GossamerError
from gossamer.report.drawing.figures import (
    Plot,
    bytes_plot,
    disagreement_plots,
    exchange_plot,
    loss_plots,
    sweep_plots,
    timeline_plot,
)
from gossamer.report.drawing.history_figures import history_plots, site_plots
from gossamer.report.drawing.plots import INK, Look, looks_of
from gossamer.report.drawing.swept import swept_settings
from gossamer.report.event_lines import event_line
from gossamer.report.pair_rates import RateTable, rate_table
from gossamer.report.reading.history import RunHistory
from gossamer.report.reading.records import (
    DEAD,
    Record,
    by_seeds,
    differing_settings,
    pairs_by_run,
    table_rows,
    verdict_answer,
    verdict_lines,
    whole_runs,
)
from gossamer.report.reading.time_left import RunStanding
from gossamer.report.site_tables import SITE_HEADINGS, recorded_table
from gossamer.report.tables import remarks, table_cells
from gossamer.runtime.measure import data_balance

_FAULTS_SHOWN = 200
_MATRIX_MAX = 32  # processes in a table of all their pairs
_THINNED = "a long run, so the curves of older rounds are thinned, and there is no timeline."
_TERMS = {  # by the heading of a column
    "utilisation": "the share of the time in which the workers train, and do not wait",
    "goodput": GOODPUT_MEANING,
    "consensus\nL2": "the mean squared distance between two workers' weights; 0: identical",
    "JS\ndistance": "how much the workers' predictions differ (Jensen-Shannon); 0: identical",
}
_PAUSE_MS = 2000  # between two updates of a live page
_HERE = "127.0.0.1"


@dataclass(frozen=True)
class Page:
    """A page about some runs.

    Args:
        live: the page asks its server for updates (see `Page.news`).
        progress: the progress of the runs that are running, by label.
        histories: the histories of the runs whose coordinator or its store was read.
    """

    title: str
    records: Sequence[Record]
    live: bool = False
    progress: Mapping[str, RunStanding] = field(default_factory=dict)
    histories: Sequence[RunHistory] = ()

    @cached_property
    def _histories(self) -> list[tuple[RunHistory | Record, dict[str, Plot]]]:
        """Return the sites' curves of each run: from its history, or without any from journals."""
        if self.histories:
            return [(h, history_plots(h, f"history-{i}")) for i, h in enumerate(self.histories)]
        return [
            (run, site_plots({f"worker {w}": run.sites[w] for w in run.sites}, f"sites-{i}", {}))
            for i, run in enumerate(self.records)
        ]

    @cached_property
    def _looks(self) -> dict[str, Look]:
        return looks_of(by_seeds(self.records))

    @cached_property
    def _sweeps(self) -> dict[str, list[Plot]]:
        return {
            swept.key: sweep_plots(swept, self._looks, f"sweep-{index}")
            for index, swept in enumerate(swept_settings(self.records))
        }

    @cached_property
    def _losses(self) -> dict[str, Plot]:
        return loss_plots(self.records)

    @cached_property
    def _runs(self) -> dict[str, dict[str, Plot]]:
        """Return {label: {title: plot}} of the runs that have recorded their workers' activity."""
        groups = by_seeds(self.records).items()
        looks = {record.label: self._looks[name] for name, group in groups for record in group}
        return {
            record.label: {
                "Timeline": timeline_plot(record, f"timeline-{index}"),
                "Who sent to whom": exchange_plot(
                    record, f"exchanges-{index}", looks[record.label]
                ),
            }
            for index, record in enumerate(self.records)
            if record.of("activity") and not record.is_thinned
        }

    @cached_property
    def _disagreements(self) -> dict[str, Plot]:
        return disagreement_plots(self.records)

    @cached_property
    def _sent(self) -> Plot | None:
        return bytes_plot(self.records)

    @property
    def plots(self) -> list[Plot]:
        """Return all figures."""
        workers = [plot for plots in self._runs.values() for plot in plots.values()]
        workers += [plot for _, plots in self._histories for plot in plots.values()]
        sent = [self._sent] if self._sent is not None else []
        sweeps = [plot for plots in self._sweeps.values() for plot in plots]
        return [*self._losses.values(), *sweeps, *workers, *self._disagreements.values(), *sent]

    def html(self) -> str:
        """Return the page. Raises `ConfigError` where Bokeh is not installed."""
        with needs_extra("plot", "an interactive page"):
            from bokeh.resources import Resources
        from markupsafe import Markup

        about = {
            "shape": self._shape,
            "live": self.live,
            "pause_ms": _PAUSE_MS,
            "ink": INK,
            "drawings": {plot.name: asdict(plot.draw()) for plot in self.plots},
            "columns": self._columns,
            "zooms": self._zooms,
        }
        timed = [record for record in self.records if record.label in self._runs]
        script = "\n".join(Resources(mode="inline", components=["bokeh", "bokeh-api"]).js_raw)
        return _rendered(
            "report.html",
            title=printable(self.title),
            live=self.live,
            parts={name: Markup(part) for name, part in self._parts().items()},
            histories=self._histories,
            losses=self._losses,
            of_replicas=[
                r.label for r in self.records if any(e.get("replica") for e in r.of("measure"))
            ],
            sweeps=self._sweeps,
            runs=self._runs,
            first_run=max(timed, key=_interest).label if timed else None,
            disagreements=self._disagreements,
            sent=self._sent,
            labels=[record.label for record in self.records],
            differing=differing_settings(self.records),
            settings=self.records[0].settings,
            items=Markup(to_json(about).replace("<", "\\u003c")),  # "<!--" counts, too
            style=Markup(_text("report.css")),
            bokeh=Markup(script.replace("</script", "<\\/script")),
            script=Markup(_text("report.js")),
        )

    def news(self) -> str:
        """Return an update for a live page, as JSON: its texts, and the columns of its figures."""
        return to_json(
            {
                "shape": self._shape,
                **self._parts(),
                "columns": self._columns,
                "zooms": self._zooms,
            }
        )

    @property
    def _columns(self) -> dict[str, Any]:
        """Return the values of all columns, by figure, source and column."""
        return {
            plot.name: {
                name: {key: np.asarray(values).tolist() for key, values in found.items()}
                for name, found in plot.columns.items()
            }
            for plot in self.plots
        }

    @property
    def _zooms(self) -> dict[str, list[dict[str, Any]]]:
        return {p.name: [z._asdict() for z in p.zooms.values()] for p in self.plots if p.zooms}

    @property
    def _shape(self) -> str:
        """Return a digest of the set of figures; a live page is reloaded when it changes."""
        names = [
            [plot.name, plot.about, {name: list(found) for name, found in plot.columns.items()}]
            for plot in self.plots
        ]
        return hashlib.sha256(json.dumps(names).encode()).hexdigest()[:16]

    def _parts(self) -> dict[str, str]:
        """Return the HTML of the parts that a live page replaces, by name."""
        return {"heading": self._heading(), "sites": self._sites(), "results": self._results()}

    def _heading(self) -> str:
        """Return what is wrong, the state of each unfinished run, and the verdict, as HTML."""
        return _rendered(
            "heading.html",
            troubles=[self._named(h) + line for h in self.histories for line in h.troubles()],
            states={r.label: r.state for r in self.records if r.state != "finished"},
            progress=self.progress,
            answer=verdict_answer(self.records),
            verdict=verdict_lines(self.records),
            histories=self.histories,
        )

    def _sites(self) -> str:
        """Return the table of each real run's sites as HTML; empty if there is none."""
        tables = []
        for history in self.histories:
            if sites := history.sites():
                title = f"Sites of {history.label}" if len(self.records) > 1 else "Sites"
                table = RateTable(title, list(SITE_HEADINGS), [row for _, row in sites], [], 1)
                tables.append((_without_empty_columns(table), [flag for flag, _ in sites]))
        return _rendered("sites.html", tables=tables)

    def _results(self) -> str:
        """Return the table of results with the faults and rates of the runs, as HTML."""
        rows = table_rows(self.records)
        headings, body = table_cells(rows)
        faults = [
            f"{format_duration(event.get('time_s', 0.0))}: "
            f"{self._named(record)}{_line(event, record)}"
            for record in self.records
            for event in record.faults()
        ]
        more = len(faults) - _FAULTS_SHOWN
        rates = {
            label: _without_empty_columns(table)
            for label, pairs in pairs_by_run(self.records).items()
            if (table := rate_table(pairs, matrix_max=_MATRIX_MAX)) is not None
        }
        return _rendered(
            "results.html",
            ages={h.label: lines for h in self.histories if (lines := h.ages())},
            headings=[heading.replace("\n", " ") for heading in headings],
            body=body,
            terms={h.replace("\n", " "): _TERMS[h] for h in headings if h in _TERMS},
            remarks=[
                *remarks(rows),
                *(f"{r.label}: {_THINNED}" for r in self.records if r.is_thinned),
            ],
            tables=[self._shares(), rates],
            incidents=[
                (h.label, len(events), [h.line(event) for event in events[-_FAULTS_SHOWN:]])
                for h in self.histories
                if (events := h.incidents())
            ],
            faults=faults[:_FAULTS_SHOWN] + ([f"and {more} more"] if more > 0 else []),
        )

    def _shares(self) -> dict[str, RateTable]:
        """Return each run's table of its sites' data: from its history, or else from its rounds."""
        tables = {history.label: history.shares() for history in self.histories}
        for run in whole_runs(self.records):
            if not run.is_thinned and (not self.histories if run.is_real else _has_own_data(run)):
                tables[run.label] = recorded_table(run.of("activity"), run.of("measure"))
        return {label: _without_empty_columns(table) for label, table in tables.items() if table}

    def _named(self, record: Record | RunHistory) -> str:
        return f"{record.label}: " if len(self.records) > 1 else ""


def _has_own_data(run: Record) -> bool:
    """Return whether a simulation has data weights, or was warned that it lacks them."""
    is_warned = any(event.get("code") == data_balance.CODE for event in run.of("warning"))
    return is_warned or bool(run.settings.get("train.data_weights"))


def _interest(record: Record) -> tuple[bool, bool, int, float]:
    """Return a key by which the run is greatest whose timeline shows most.

    That is one which has lost a worker, and else the one with most visible activities, and with its
    time most evenly divided among them. A run that only trains, or only waits, is one colour.
    """
    lengths: dict[str, float] = defaultdict(float)
    for span in record.spans():
        lengths[span.activity] += span.end_s - span.start_s
    total = sum(lengths.values()) or 1.0
    evenness = 1 - sum((length / total) ** 2 for length in lengths.values())
    num_visible = sum(length > 0.02 * total for length in lengths.values())
    return DEAD in lengths, record.row["workers"] > 1, num_visible, evenness


def _line(event: Mapping[str, Any], record: Record) -> str:
    known = ("schema_version", "kind", "time_s")
    fields = {key: value for key, value in event.items() if key not in known}
    return event_line(event["kind"], fields, name=record.name_of)


def _without_empty_columns(table: RateTable) -> RateTable:
    columns = enumerate(zip(*table.rows, strict=True))
    kept = [index for index, cells in columns if set(cells) - {"", "-"}]
    headings, *rows = ([row[index] for index in kept] for row in (table.headings, *table.rows))
    return table._replace(headings=headings, rows=rows)


def _rendered(name: str, **values: Any) -> str:
    from jinja2 import Environment

    return Environment(autoescape=True, trim_blocks=True).from_string(_text(name)).render(**values)


def _text(name: str) -> str:
    return (resources.files("gossamer") / "data" / "page" / name).read_text(encoding="utf-8")


class PageServer(ThreadingHTTPServer):
    """Serves the newest page of a run.

    The token keeps out other users of the machine. The check of the Host header keeps out pages of
    other sites, which could otherwise send requests through the reader's browser.

    Args:
        page: makes the newest page.
        port: 0: any that is free.
    """

    daemon_threads = True

    def __init__(self, page: Callable[[], Page], port: int = 0) -> None:
        self.page = page
        self._token = secrets.token_urlsafe(16)
        super().__init__((_HERE, port), _Handler)

    @property
    def url(self) -> str:
        """Return the address to open."""
        return f"http://{_HERE}:{self.server_port}/?token={self._token}"

    def allows(self, host: str, token: str) -> bool:
        """Return whether a request with this host and token may see the run."""
        names = {f"{name}:{self.server_port}" for name in (_HERE, "localhost")}
        return host in names and secrets.compare_digest(token.encode(), self._token.encode())


class _Handler(BaseHTTPRequestHandler):
    server: PageServer

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        token = parse_qs(url.query).get("token", [""])[0]
        if not self.server.allows(self.headers.get("Host", ""), token):
            self._answer(HTTPStatus.FORBIDDEN, "text/plain", "open the address with its token")
            return
        try:
            if url.path == "/":
                self._answer(HTTPStatus.OK, "text/html", self.server.page().html())
            elif url.path == "/data":
                self._answer(HTTPStatus.OK, "application/json", self.server.page().news())
            else:
                self._answer(HTTPStatus.NOT_FOUND, "text/plain", "there is nothing here")
        except GossamerError as error:
            self._answer(HTTPStatus.SERVICE_UNAVAILABLE, "text/plain", str(error))

    def _answer(self, status: HTTPStatus, kind: str, text: str) -> None:
        content = text.encode("utf-8")
        self.send_response(status)
        self.send_header("Content-Type", f"{kind}; charset=utf-8")
        self.send_header("Content-Length", str(len(content)))
        self.send_header("Cache-Control", "no-store")
        self.send_header("Referrer-Policy", "no-referrer")
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, format: str, *arguments: object) -> None:
        """Log nothing: a page that polls every two seconds would fill the terminal."""
