"""Chooses the lines that a console shows of sites that all run the same program.

The coordinator's lines are shown at once, and so are those of one site, the *lead*. A line of any
other site waits a moment, and is then left out if another site prints lines of its *form*, which is
its text without the numbers. If it is shown, as its site is far ahead, it stands for the lead's
next line of that form. A text that several nodes print is shown once. Errors are always shown, and
a warning is left out only for an equal one. The indented lines below a warning, such as its source
code, are shown or left out with it.
"""

import re
from collections import Counter, deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import NamedTuple

WAIT_S = 5.0  # for the lead's like line
FORM_KEPT_S = 300.0  # for so long a site's line stands for the like lines of the others
_TEXTS_KEPT = 20_000

_ERROR = re.compile(r"(?i:\berror:|\bfatal\b|\bcritical\b)|\w(Error|Exception)\b|\bERROR\b")
_WARNING = re.compile(
    r"warning\b|\bWARN\b|\bfail(ed|ure)\b|\bexception\b|^\W*error\b", re.IGNORECASE
)
_TIME = re.compile(r"(\d{4}-\d\d-\d\d[ T])?\d\d:\d\d:\d\d([.,]\d+)?")
_SYNCER = re.compile(r"^syncer \d+ \| ")
_FOLDER = re.compile(r"(?<!\S)/\S*/(?=[^\s/]+\.py:\d)")  # of a source file
_BAR = re.compile(r"(\b\d{1,3}%\|[^|]*\| *\S+|\b\d+it) \[[^\]]*\]")  # of tqdm
_NUMBER = re.compile(r"-?\b\d+(,\d{3})*(\.\d*)?(e[-+]?\d+)?")


def is_problem(line: str) -> bool:
    """Return whether a line looks like an error or a warning; a program gives no other sign."""
    return bool(_ERROR.search(line) or _WARNING.search(line))


def _text_of(line: str) -> str:
    """Return a line without what differs between hosts that say the same."""
    text = _BAR.sub("", line).strip() or line
    for varying in (_SYNCER, _TIME, _FOLDER):
        text = varying.sub("", text)
    return " ".join(text.split())


def _form_of(line: str) -> str:
    return _NUMBER.sub("0", _BAR.sub("a bar", _text_of(line))).strip()


@dataclass
class _Warning:
    """The fate of a warning, None while it waits, and the indented lines that wait with it."""

    is_shown: bool | None = None
    below: list[str] = field(default_factory=list)


class _Waiting[N: Hashable](NamedTuple):
    node: N
    line: str
    is_repeat: bool
    since_s: float
    warning: _Warning | None = None


@dataclass
class _Counts[N: Hashable]:
    """The counts of one text: its lines that were shown, and those that each node has printed."""

    shown: int = 0
    printed: Counter[N] = field(default_factory=Counter)


class _Form[N: Hashable](NamedTuple):
    """The node whose lines of a form are shown, and the time of its last.

    Attributes:
        num_ahead: the lines that were shown before the lead's like ones.
    """

    owner: N
    at_s: float
    num_ahead: int = 0


class RepeatFilter[N: Hashable]:
    """Takes the nodes' lines, and returns those to show, each with its node. It has no clock.

    Attributes:
        num_hidden: the lines that it has left out.
    """

    def __init__(self) -> None:
        self.num_hidden = 0
        self._texts: dict[str, _Counts[N]] = {}
        self._forms: dict[str, _Form[N]] = {}
        self._waiting: deque[_Waiting[N]] = deque()
        self._warnings: dict[N, _Warning] = {}  # of the nodes whose last line belongs to one

    def add(self, node: N, line: str, now_s: float, *, leads: bool) -> list[tuple[N, str]]:
        """Take a line; `leads` is True for the coordinator and for the lead."""
        above = self._warnings.get(node)
        if _ERROR.search(line):
            return self.add_error(node, [line], now_s)
        if above and line.startswith("  ") and not _BAR.search(line):
            if above.is_shown is None:
                above.below.append(line)
            return [(node, line)] if above.is_shown else []
        self._warnings.pop(node, None)
        if _WARNING.search(line):
            self._warnings[node] = _Warning()
        warning = self._warnings.get(node)
        printed = self._counts_of(line).printed
        printed[node] = 1 if _BAR.search(line) else printed[node] + 1  # a bar is drawn again
        if leads:
            return _with_lines_below(warning, node, self._add_leading(node, line, now_s))
        is_repeat = self._has_form(node, line, now_s)
        self._waiting.append(_Waiting(node, line, is_repeat, now_s, warning))
        return []

    def add_error(self, node: N, lines: list[str], now_s: float) -> list[tuple[N, str]]:
        """Take the lines of an error, which follow those that the node has waiting."""
        self._warnings.pop(node, None)
        before = [waiting for waiting in self._waiting if waiting.node == node]
        self._waiting = deque(waiting for waiting in self._waiting if waiting.node != node)
        shown = [pair for waiting in before for pair in self._decide(waiting, now_s)]
        return shown + [(node, line) for line in lines]

    def due(self, now_s: float, wait_s: float = WAIT_S) -> list[tuple[N, str]]:
        """Decide on the lines that have waited for `wait_s`."""
        shown = []
        while self._waiting and now_s - self._waiting[0].since_s >= wait_s:
            shown += self._decide(self._waiting.popleft(), now_s)
        return shown

    def _add_leading(self, node: N, line: str, now_s: float) -> list[tuple[N, str]]:
        form = self._recent_form(node, line, now_s)
        if form.num_ahead and not _WARNING.search(line):
            # The node that is ahead stays the owner, or nobody's lines would be shown.
            self._keep_form(line, form._replace(num_ahead=form.num_ahead - 1))
            self.num_hidden += 1
            return []
        self._keep_form(line, _Form(node, now_s))
        return self._unless_shown(node, line)

    def _decide(self, waiting: _Waiting[N], now_s: float) -> list[tuple[N, str]]:
        node, line, is_repeat, _, warning = waiting
        if (is_repeat or self._has_form(node, line, now_s)) and not _WARNING.search(line):
            self.num_hidden += 1
            return []
        shown = self._unless_shown(node, line)
        if shown:
            num_ahead = self._recent_form(node, line, now_s).num_ahead
            self._keep_form(line, _Form(node, now_s, num_ahead + 1))
        return _with_lines_below(warning, node, shown)

    def _unless_shown(self, node: N, line: str) -> list[tuple[N, str]]:
        counts = self._counts_of(line)
        if counts.shown and counts.shown >= counts.printed[node]:
            self.num_hidden += 1
            return []
        counts.shown += 1
        return [(node, line)]

    def _counts_of(self, line: str) -> _Counts[N]:
        text = _text_of(line)
        counts = self._texts.pop(text, None) or _Counts()
        self._texts[text] = counts
        _drop_oldest(self._texts)
        return counts

    def _has_form(self, node: N, line: str, now_s: float) -> bool:
        """Return whether another node has lately shown a line of this one's form."""
        return self._recent_form(node, line, now_s).owner != node

    def _recent_form(self, node: N, line: str, now_s: float) -> _Form[N]:
        """Return the state of a line's form; one that nobody has lately shown is this node's."""
        form = self._forms.get(_form_of(line))
        if form is None or now_s - form.at_s >= FORM_KEPT_S:
            return _Form(node, now_s)
        return form

    def _keep_form(self, line: str, form: _Form[N]) -> None:
        key = _form_of(line)
        self._forms.pop(key, None)
        self._forms[key] = form
        _drop_oldest(self._forms)


def _with_lines_below[N: Hashable](
    warning: _Warning | None, node: N, shown: list[tuple[N, str]]
) -> list[tuple[N, str]]:
    """Note whether a line is `shown`, if it is a warning, and add the lines that wait with it."""
    if warning is None:
        return shown
    warning.is_shown = bool(shown)
    return shown and shown + [(node, line) for line in warning.below]


def _drop_oldest[N: Hashable](kept: dict[str, _Counts[N]] | dict[str, _Form[N]]) -> None:
    if len(kept) > _TEXTS_KEPT:
        del kept[next(iter(kept))]
