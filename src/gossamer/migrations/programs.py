"""The release with which the run of a user's program began, as its stored files show it.

Earlier releases did not name themselves, but each left a mark. Only this module knows the marks:
all other code compares releases. A run that has nothing which a release has changed counts as a run
of that release.
"""

from collections.abc import Mapping
from typing import Any

from gossamer.migrations.releases import NEWEST, Release, is_before, release_in

_SCHEDULE_MARK = "is_former"  # in a checkpoint's schedule, since 0.6.0
_STORE_MARK = "began_before_0_6"  # in a coordinator's store, since 0.6.0


def release_in_checkpoint(label: Mapping[str, Any]) -> Release:
    """Return the release whose rules a program keeps if it resumes from a checkpoint's metadata."""
    schedule = label.get("schedule") or {}
    has_stepped_schedulers = "schedulers" in schedule and label.get("steps_completed")
    if schedule.get(_SCHEDULE_MARK, has_stepped_schedulers):
        return "0.5.0"
    order = schedule.get("order")
    if order and not order["division"].get("version"):
        return "0.6.0"
    settings = label.get("settings")
    if not settings:  # up to 0.3.0
        return "0.7.0"
    of_method = release_in(settings.get("method", {})) or NEWEST
    # An even older method says nothing of the data, which 0.7.0 may have been the first to divide.
    return "0.7.0" if is_before(of_method, "0.8.0") else of_method


def schedule_marks(release: Release) -> dict[str, bool]:
    """Return the fields by which a checkpoint's schedule shows `release`."""
    return {_SCHEDULE_MARK: is_before(release, "0.6.0")}


def release_in_store(document: Mapping[str, Any]) -> Release:
    """Return the release whose rules a program without a checkpoint keeps, by a stored run."""
    return "0.5.0" if document.get(_STORE_MARK, True) else NEWEST


def store_marks(release: Release) -> dict[str, bool]:
    """Return the fields by which a coordinator's store shows `release`."""
    return {_STORE_MARK: is_before(release, "0.6.0")}
