"""Checkpoints of the simulator: from schema 1 to schema 4."""

from typing import Any

from torch import Tensor

from gossamer.migrations.recipes import upgrade_identity
from gossamer.migrations.states import upgrade_state

# The classes of states that have changed, by method.
_KINDS = {"decoupled_diloco": "LearnerState", "gasloc_accelerated": "AcceleratedGASLoCState"}
_EVERY = "checkpoint_every"
_NO_PROGRESS = {"steps_completed": 0, "samples_completed": 0, "learning_rate": 0.0}


def upgrade_simulation(document: dict[str, Any], header: dict[str, Any]) -> dict[str, Any]:
    """Return the document of a checkpoint of schema 1 in the layout of schema 4.

    Args:
        header: the header of the run that is to resume from it.
    """
    begun = document["begun"]
    later = document["later"]
    # It was part of the settings of runs with syncers, and now is of those with crashes.
    saved = {k: v for k, v in upgrade_identity(document["header"]).items() if k != _EVERY}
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


def upgrade_place(
    document: dict[str, Any], place: dict[str, Any], tensors: dict[str, Tensor]
) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Return a process's entry in an upgraded document, and its tensors, in today's layout."""
    if place["syncer"]:
        return place, {f"state.{name}": tensor for name, tensor in tensors.items()}
    if place["state"] is None:
        return place, tensors
    kind = _KINDS.get(document["header"]["method"]["name"], "")
    scalars, tensors = upgrade_state(kind, place["state"], tensors)
    return place | {"state": scalars}, tensors


def _places(document: dict[str, Any]) -> dict[str, dict[str, Any]]:
    now_ns = document["time_ns"]
    index = document["round"]
    blank = _NO_PROGRESS | {
        "syncer": False,
        "time_ns": now_ns,
        "state": None,
        "absence": None,
        "letters": {"news": 0, "newest": [], "letters": []},
        "disk": {},
    }
    places = {}
    for worker, saved in document["workers"].items():
        rounds = {"rounds_completed": index, "round_started": index - 1}
        places[worker] = blank | saved | {"stats": saved["stats"] | rounds}
    for worker, saved in document["begun"]["absent"].items():
        absence = {"return_ns": saved["return_ns"], "reason": saved["reason"]}
        places[worker] = blank | saved | {"absence": absence}
    # A syncer began anew at each checkpoint, as after a crash, and sent its updates again.
    restart = {"return_ns": now_ns, "reason": "begins anew"}
    for place, saved in document.get("syncers", {}).items():
        places[place] = blank | saved | {"syncer": True, "absence": saved["absence"] or restart}
    return dict(sorted(places.items(), key=lambda item: int(item[0])))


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
