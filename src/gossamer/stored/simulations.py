"""The document of a simulator's checkpoint, after `open_checkpoint`."""

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from gossamer.stored.checkpoints import has_other_cut, is_unsealed
from gossamer.stored.stores import open_membership

_EVERY = "checkpoint_every"
_NO_PROGRESS = {"steps_completed": 0, "samples_completed": 0, "learning_rate": 0.0}


def open_simulation(document: dict[str, Any], header: dict[str, Any]) -> dict[str, Any]:
    """Return the document in today's layout; `header` is that of the run that resumes from it."""
    if is_unsealed(document):
        document = _of_first_release(document, header)
    if has_other_cut(document):  # letters and simulated disks name the old fragments
        places = {name: _anew(place, document) for name, place in document["places"].items()}
        document = document | {"places": places, "letters": []}
    begun = document["begun"]
    return document | {"begun": begun | {"members": open_membership(begun["members"])}}


def open_for_export(document: dict[str, Any]) -> dict[str, Any]:
    """Return the document with today's `places` and finished workers; it needs no other run."""
    if "places" in document:
        return document
    places = {worker: {"absence": None} | saved for worker, saved in document["workers"].items()}
    return document | {"places": places, "begun": {"finished": []} | document["begun"]}


def open_stats(saved: dict[str, Any]) -> dict[str, Any]:
    """Return a process's sums over its life; the first releases did not measure its goodput."""
    return {"has_goodput": False} | saved


def open_tensors(
    document: dict[str, Any], place: dict[str, Any], tensors: Mapping[str, Tensor]
) -> Mapping[str, Tensor]:
    """Return the tensors of a process, which has this entry in the document, by today's names."""
    if is_unsealed(document) and place["syncer"]:
        return {f"state.{name}": tensor for name, tensor in tensors.items()}
    if has_other_cut(document):
        return {n: tensors[n] for n in tensors if not n.startswith(("letters.", "disk."))}
    return tensors


def _anew(place: dict[str, Any], document: dict[str, Any]) -> dict[str, Any]:
    """Return a process without letters or a disk. A syncer restarts, and tells what it has."""
    place = place | {"letters": {"news": 0, "newest": [], "letters": []}, "disk": {}}
    if place["syncer"] and not place["absence"]:
        place["absence"] = {"return_ns": document["time_ns"], "reason": "begins anew"}
    return place


def _of_first_release(document: dict[str, Any], header: dict[str, Any]) -> dict[str, Any]:
    begun = document["begun"]
    later = document["later"]
    # It was part of the settings of runs with syncers, and now is of those with crashes.
    saved = {k: v for k, v in document["header"].items() if k != _EVERY}
    places = _places(document)
    return document | {
        "header": saved | {key: header[key] for key in header.keys() & {_EVERY}},
        "begun": {
            "members": _membership(document, places),
            "next_look": None,
            "finished": [],
            "num_joins": sum(begun["join_attempts"]),
            "lost": begun["lost"],
            "flying": _flows(begun["flying"]),
        },
        "places": places,
        "letters": [],  # those under way were dropped at each checkpoint
        "later": {name: _flows(entries) for name, entries in later.items()},
        "observed": {"cuts": [], "losses": [], "records": []},
    }


def _places(document: dict[str, Any]) -> dict[str, dict[str, Any]]:
    now_ns = document["time_ns"]
    index = document["round"]
    blank = _NO_PROGRESS | {
        "syncer": False,
        "time_ns": now_ns,
        "state": None,
        "absence": None,
    }
    places = {}
    for worker, saved in document["workers"].items():
        rounds = {"rounds_completed": index, "round_started": index - 1}
        places[worker] = blank | saved | {"stats": saved["stats"] | rounds}
    for worker, saved in document["begun"]["absent"].items():
        absence = {"return_ns": saved["return_ns"], "reason": saved["reason"]}
        places[worker] = blank | saved | {"absence": absence}
    # A syncer began anew at each checkpoint, as after a crash, and sent its updates again.
    for place, saved in document.get("syncers", {}).items():
        places[place] = blank | saved | {"syncer": True}
    return {place: _anew(places[place], document) for place in sorted(places, key=int)}


def _membership(document: dict[str, Any], places: dict[str, dict[str, Any]]) -> dict[str, Any]:
    """Return a coordinator's state. The first release simulated none, and kept only the members."""
    index = document["round"]
    log = document["begun"]["members"]
    absent = {int(worker) for worker in document["begun"]["absent"]}
    seats = [_member_record(int(p), saved["syncer"], index) for p, saved in places.items()]
    for worker in absent:
        seats[worker] |= {"phase": "lost", "cause": "crash", "reason": "crashed", "entry": None}
    return {
        "run_id": "0" * 32,
        "history": True,
        "generation": 0,
        "phase": "running",
        "revision": 0,
        "log": log | {"gone": sorted(absent.union(log["gone"]))},
        "seats": seats,
        "losses": [],
    }


def _member_record(place: int, is_syncer: bool, index: int) -> dict[str, Any]:
    role = "syncer" if is_syncer else "worker"
    return {
        "worker": place,
        "role": role,
        "address": f"{role}-{place}",
        "incarnation": 1,
        "phase": "running",
        "checkpoint_rounds": [],
        "round_started": -1 if is_syncer else index - 1,
        "rounds_completed": 1 if is_syncer else index,
        "ever_attached": True,
        "entry": {"worker": place, "incarnation": 1, "start": "seed"},
    }


def _flows(entries: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return transfers without `subject_to_failure`, which now follows from `control`."""
    return [
        entry | {"flow": {k: v for k, v in entry["flow"].items() if k != "subject_to_failure"}}
        for entry in entries
    ]
