"""The figures of a trial: a run that `gossamer plan` ends as soon as its pace is known."""

from pydantic import BaseModel

from gossamer.runtime.measure.alone import TimeAlone

TRIAL_VARIABLE = "GOSSAMER_TRIAL"  # at all of a trial's processes: the coordinator's file for these


class Trial(BaseModel):
    """The size and pace of a run, as its coordinator has measured them.

    Args:
        parameters: the trained ones.
        steps: of each site, in the whole run.
        epochs: the program's, if it counts them; else 0.
        step_times_s: of each site, on its part of the batch.
        elapsed_s, time_s: from the first round until now, and until the run's last step.
        alone: the program's time on the fastest site; 0 if no site has all its data.
        is_relayed: some sites reach each other only through the coordinator.
        why_no_factor: why the epochs for one machine's loss are unknown, whatever the links.
    """

    parameters: int
    is_mostly_frozen: bool
    trains_on_cpu: bool
    steps: int
    epochs: float
    step_times_s: list[float]
    elapsed_s: float
    time_s: float
    alone: TimeAlone
    is_relayed: bool = False
    why_no_factor: str | None = None
