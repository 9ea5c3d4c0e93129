"""Tracebacks in a program's output: which would recur at a restart, and which were shown."""

import re

_HEADER = "Traceback (most recent call last):"
_RANK = re.compile(r"(\[rank\d+\]: ?|)(.*)", re.DOTALL)
_TRACEBACK = re.compile(rf"{re.escape(_HEADER)}\n(?: .*\n)+(\w.*)")
_FOLDER = re.compile(r'(?<=  File ")[^"]*/')
# With these errors, torchrun and other wrappers only pass on the failure of a rank.
_OF_LAUNCHER = re.compile(r"ChildFailedError|CalledProcessError")
# These are mistakes in the code, even if their text has a word such as "socket".
_OF_CODE = re.compile(r"(Name|UnboundLocal|Attribute|Type|Key|Index|Import|ModuleNotFound)Error")
# Signs of a fault in the network, the hardware or the memory, which a restart may cure.
_TRANSIENT = re.compile(
    r"^(gossamer\.|OSError)|connect|time.?out|timed out|broken.?pipe|EOFError|http\w*error|URLError"
    r"|socket|ssl\w*error|boto|unavailable|temporar|try again|out.?of.?memory|MemoryError|allocate"
    r"|(cuda|hip) (\w+ )*(error|failed)|No CUDA GPUs|cublas|cudnn|nccl|gloo|\bECC\b|Dist\w*Error"
    r"|rendezvous|signal|killed|exited unexpectedly",
    re.IGNORECASE,
)
# The same steps give NaN again, though not at the same place in the code or at the same step.
_NOT_FINITE = "gossamer.errors.NonFiniteError"
_DIVERGED = (
    "training has diverged to NaN or infinity; lower the learning rate, or check the data. "
    "`gossamer export` writes the last sound model, and with --best the best one"
)
_LINES_MAX = 400  # of a traceback and the output after it
_MESSAGE_LINES_MAX = 8  # CUDA's errors have five, with their cause in the first


def lasting_exception(output: str, first_error: str = "", code: int = 1) -> str:
    """Return the traceback that has ended a program, unless hardware or a network may be at fault.

    `first_error` and the exit `code` are of the rank that has failed first; the others have only
    lost their peer.
    """
    by_rank: dict[str, str] = {}
    for prefix, text in map(_split, output.splitlines()[-_LINES_MAX:]):
        by_rank[prefix] = f"{by_rank.get(prefix, '')}{text}\n"
    found = [match for text in by_rank.values() for match in _TRACEBACK.finditer(text)]
    found = [match for match in found if not _OF_LAUNCHER.search(match[1])]
    last = max(reversed(found), key=lambda match: match[1] in first_error, default=None)
    if last is None or code != 1:
        return ""
    if last[1].startswith(_NOT_FINITE):
        return _DIVERGED
    is_transient = _TRANSIENT.search(last[1]) and not _OF_CODE.match(last[1])
    return "" if is_transient else re.sub(r"0x[0-9a-f]{6,}", "0x...", last[0])


def final_exception(output: str) -> str:
    """Return the first line of the exception with which the output ends; empty if it has none."""
    *_, last = None, *_TRACEBACK.finditer(output)
    is_final = last is not None and output[last.end() :].count("\n") < _MESSAGE_LINES_MAX
    return last[1] if last and is_final else ""


class TracebackFilter:
    """Shortens the tracebacks of one process that are among those `shown`, and adds the others."""

    def __init__(self, shown: set[str]) -> None:
        self._shown = shown
        self._held: dict[str, list[str]] = {}  # by the prefix of a rank

    def lines_for(self, line: str) -> list[str]:
        """Take a line of the output, and return the lines to show now."""
        prefix, text = _split(line)
        if text != _HEADER and prefix not in self._held:
            return [line]
        held = self._held.setdefault(prefix, [])
        held.append(line)
        if text.startswith((_HEADER, " ")) and len(held) < _LINES_MAX:
            return []
        whole = "\n".join(part.removeprefix(prefix) for part in self._held.pop(prefix))
        whole = _FOLDER.sub("", whole)  # which differs from host to host
        if whole in self._shown:
            return [f"{prefix}(the same traceback as above)"]
        self._shown.add(whole)
        return held

    def rest(self) -> list[str]:
        """Return the lines of the tracebacks that the process's end has cut short."""
        return [line for lines in self._held.values() for line in lines]


def _split(line: str) -> tuple[str, str]:
    """Return the rank's prefix that PyTorch puts before an exception's lines, and the rest."""
    prefix, text = _RANK.findall(line)[0]
    return prefix, text
