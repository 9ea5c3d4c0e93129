"""The coordinator's part in a trial of `gossamer plan`: it writes its first forecast to a file.

The planner could ask for the status instead, but each question would take a core from the steps.
"""

import os
from pathlib import Path

from gossamer.cluster.coordinator.forecasts import Outlook, why_incomparable
from gossamer.core.files.atomic import write_atomically
from gossamer.runtime.membership.records import MemberRecord
from gossamer.runtime.performance.alone import TRIAL_VARIABLE, TimeAlone, Trial, time_alone
from gossamer.runtime.performance.costs import ModelSize, RunCosts

_OWN_DATA = "each site has data of its own"


class TrialFigures:
    """Writes a trial's figures once; in any other run it does nothing."""

    def __init__(self) -> None:
        self._file = os.environ.get(TRIAL_VARIABLE)

    def look(
        self,
        run: RunCosts,
        records: list[MemberRecord],
        size: ModelSize | None,
        outlook: Outlook | None,
        left_s: float | None,
        *,
        has_own_data: bool,
    ) -> None:
        """Write them if the run has an outlook, or was too short for one."""
        if not self._file or size is None or not run.top_speed:
            return
        if run.is_finished:
            outlook = Outlook(run.time_s, 0.0, time_alone(run))
        elif has_own_data and left_s:  # such a run makes no outlook
            outlook = Outlook(run.time_s + left_s, left_s, time_alone(run))
        if outlook is None:
            return
        work = run.workload
        num_sites = len(run.sites)
        speeds = [site.tally.speed or run.top_speed for site in run.sites]
        trial = Trial(
            parameters=size.numel,
            is_mostly_frozen=size.is_mostly_frozen,
            trains_on_cpu=any(record.figures.get("gpus") == "none" for record in records),
            steps=max(1, round(work.shared_steps or work.planned / work.step_examples / num_sites)),
            epochs=work.epochs,
            step_times_s=[work.step_examples / speed for speed in speeds],
            elapsed_s=run.time_s,
            time_s=outlook.total_s,
            alone=TimeAlone(0.0, 0.0, _OWN_DATA) if has_own_data else outlook.alone,
            is_relayed=any(pair.path == "relayed" for record in records for pair in record.pairs),
            why_no_factor=_OWN_DATA if has_own_data else why_incomparable(work, num_sites),
        )
        write_atomically(Path(self._file), trial.model_dump_json())
        self._file = None
