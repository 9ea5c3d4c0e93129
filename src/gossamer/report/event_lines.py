"""Events of a cluster run as sentences."""

from collections.abc import Callable, Mapping
from typing import Any

from gossamer.core.fingerprint import changes_line
from gossamer.core.units import format_bytes
from gossamer.events import cause_of_end
from gossamer.printing import with_machine
from gossamer.runtime.guard.alarms import GUARD_EVENTS, alarm_line

IN_ORDER = ("drained", "stopped", "finished")
"""Causes of a "lost" event that are no failures."""

_STARTS = {
    "seed": "begins at round {round} with the initial parameters",
    "checkpoint": "resumes from its checkpoint of {unit} {round}",
    "lent": "resumes after round {round}, from a newer state than its own (syncers or bucket)",
    "donor": "joins after round {round} and catches up with {donor}",
    "rollback": "goes back to its checkpoint of round {round}",
    "learners": "has no checkpoint of the run, and starts from the workers' weights",
    "wait": "waits for its turn",
    "over": "came after the last round",
}


def is_routine(kind: str, fields: Mapping[str, Any]) -> bool:
    """Return whether an event is a part of every healthy run, so that a console can omit it."""
    return kind == "entry" and fields["start"] == "seed"


def job_line(
    kind: str, fields: Mapping[str, Any], name: Callable[[int], str], *, is_of_syncer: bool
) -> str | None:
    """Return what a coordinator's event means for a launcher's user; None: only the log gets it."""
    match kind, fields:
        case "entry", {"start": start} if is_of_syncer or start in ("seed", "donor"):
            return None  # "joined" follows for a site that copies a state
        case "joined", {"worker": worker, "round": index}:
            return f"{name(worker)} has the run's weights, and trains from round {index + 1} on"
        case "lost", {"worker": worker, "cause": "drained"} if not is_of_syncer:
            return f"{name(worker)} has stopped training, as requested"
        case "lost", {"worker": worker, "cause": "replaced"}:
            return f"{name(worker)} has started again"
        case "lost", {"cause": cause} if cause in (*IN_ORDER, "reopening"):
            return None
        case "busy", _:
            return None  # a "waiting" event follows if it holds anybody up
        case ("restored", _) | ("retired", {"is_drained": True}):
            return None  # steps of a move, which the launcher explains
    return event_line(kind, fields, name=name)


def event_line(
    kind: str, fields: Mapping[str, Any], *, name: Callable[[int], str] = "worker {}".format
) -> str:
    """Return an event of a coordinator, a worker or a syncer as one line for people.

    Args:
        name: returns the name of a peer id; by default all are workers.
    """
    if kind == "settings_changed":
        by = "" if fields.get("worker") is None else f", as {name(fields['worker'])} reports"
        return changes_line(fields["round"], fields["changes"]) + by
    peer_id = fields.get("worker")
    if kind == "warning" and "count" in fields:  # of the coordinator's history
        who = "the coordinator" if peer_id is None else name(peer_id)
        times = f", {fields['count']} times" if fields["count"] > 1 else ""
        return f"{fields['severity']} of {who} ({fields['code']}{times}): {fields['message']}"
    if kind == "warning":
        who = "" if peer_id is None else f" of {name(peer_id)}"
        return f"{fields.get('severity', kind)}{who}: {fields['message']}"
    if kind in GUARD_EVENTS:
        return alarm_line(kind, fields, "this worker" if peer_id is None else name(peer_id))
    if fields.get("donor") is not None:
        fields = {**fields, "donor": name(fields["donor"])}
    who = "all processes" if peer_id is None else name(peer_id)
    machine = None if kind == "entry" else fields.get("machine")  # only troubles need it
    line = _sentence(kind, fields, with_machine(who, machine))
    if line is not None:
        return line
    shown = {k: v for k, v in fields.items() if v is not None and not isinstance(v, Mapping)}
    if set(shown) == {"message"} or kind == "note":
        return f"{kind}: {shown['message']}"
    parts = [name(shown.pop("worker"))] if "worker" in shown else []
    parts += [f"{k} {v:.4g}" if isinstance(v, float) else f"{k} {v}" for k, v in shown.items()]
    return f"{kind}: " + ", ".join(parts)


def _sentence(kind: str, fields: Mapping[str, Any], who: str) -> str | None:
    """Return an event in words; None for one that its fields describe well enough."""
    match kind, fields:
        case "joined", {"seconds": seconds, "donor": donor, "round": index}:
            return f"joined after round {index} with the state of {donor}, in {seconds:.3g} s"
        case "joined", {"round": index, **rest}:
            donor = rest.get("donor")
            state = "" if donor is None else f", with the state of {donor}"
            return f"{who} takes part from round {index + 1} on{state}"
        case "entry", {"start": start}:
            unit = "merge" if who.startswith("syncer") else "round"
            start = "lent" if start == "checkpoint" and fields.get("donor") is not None else start
            return f"{who} {_STARTS[start].format_map({**fields, 'unit': unit})}"
        case "lost", {"cause": "drained", "reason": reason}:
            return f"{who} has {reason}"
        case "lost", {"cause": cause, "reason": reason}:
            how = "has left" if cause in IN_ORDER else "is lost"
            at = f" in round {fields['round'] + 1}" if fields.get("round", -1) >= 0 else ""
            return f"{who} {how}{at}: {reason}"
        case "lost", _:
            return f"{who} is gone"
        case "busy", {"reason": reason, "at_most_s": at_most_s}:
            bound = "" if at_most_s is None else f", for at most {at_most_s:g} s"
            return f"{who} is busy with {reason}{bound}"
        case "leaving", {"worker": None, "round": index}:
            return f"{who} save after round {index} at the latest, and end"
        case "leaving", {"round": index}:
            return f"{who} saves after round {index}, and ends"
        case "stopped", {"bytes_sent": num_bytes}:
            return f"stopped: {format_bytes(num_bytes)} sent"
        case "back", {"merge": number}:
            return f"this syncer resumes from its checkpoint of merge {number}"
        case "waiting", {"message": message}:  # often only one site waits, and not the run
            return str(message)
    return _run_sentence(kind, fields, who)


def _run_sentence(kind: str, fields: Mapping[str, Any], who: str) -> str | None:
    match kind, fields:
        case "disagreement", {"round": index, "l2": l2, "js": js}:
            also = "" if js is None else f", their predictions by {js:.3g} (Jensen-Shannon)"
            return f"round {index}: the workers' weights differ by {l2:.3g} (squared L2){also}"
        case "rollback", {"from_round": reached, "to_round": index, **rest}:
            skips = ", and asks its workers to skip the data since" if rest.get("skip_data") else ""
            return f"the run goes back from round {reached} to round {index}{skips}"
        case "spoilt", {"message": message}:
            return f"the run is spoilt: {message}"
        case "retired", {"reason": reason}:
            return f"{who} is retired: {reason}"
        case "ended_early", {"round": index, "reason": reason}:
            return f"the run ends after round {index}, as {cause_of_end(who, reason)}"
    return None
