"""The coordinator's answers to programs that ask for settings and declare their length."""

from typing import Any

from gossamer.cluster.coordinator.agreements.run_settings import settings_to_share
from gossamer.cluster.coordinator.hosted_run import HostedRun
from gossamer.cluster.coordinator.requests.callers import Callers
from gossamer.cluster.outcome import RESTARTS
from gossamer.methods.auto_outer import outer_note
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import (
    Declaration,
    Declared,
    RunSettings,
    SettingsRequest,
    Stage,
)
from gossamer.runtime.membership.spec import RESTARTING, EventRefused


class LengthRequests:
    """Compares the sites' programs, and gives the run the rounds that they need."""

    def __init__(self, run: HostedRun, callers: Callers) -> None:
        self._run = run
        self._callers = callers

    async def run_settings(self, request: SettingsRequest, context: Any) -> RunSettings:
        """Return the settings that a program takes from the run."""
        run = self._run
        shared = settings_to_share(run.settings)
        rounds = shared.rounds if run.has_length else 0
        return shared.model_copy(update={"rounds": rounds, "num_values": run.num_values})

    async def declare(self, request: Declaration, context: Any) -> Declared:
        """Take a program's declaration, and return what the sites agree on so far."""
        run = self._run
        self._callers.certified(context, request.worker)
        if run.restart.peers and request.stage != Stage.PROGRAM:  # else the join is refused
            raise EventRefused(RESTARTING, RESTARTS, permanent=True)
        declarations = run.declarations
        agreement = declarations.answer(request, run.membership, run.settings)
        is_finished = request.program is not None and self._admit_program(request, agreement.rounds)
        if request.stage == Stage.START:
            derived = agreement.rounds, agreement.length.batch_divisor if agreement.length else 1
            present = run.settings.rounds, run.settings.batch_divisor
            if not run.settings.has_given_rounds and derived != present:
                self._derive_rounds(*derived)
            run.has_length = True
            run.num_values = request.num_values
            run.membership.absent = set(declarations.absent)
            if agreement != declarations.agreed:
                declarations.agreed = agreement
                run.membership.revision += 1
        return Declared(
            agreement=agreement,
            settings=settings_to_share(run.settings),
            data_warning=declarations.data_warning(request),
            is_finished=is_finished,
        )

    def _admit_program(self, site: Declaration, rounds: int) -> bool:
        """Compare a program of `rounds` with the others; return whether it finds the run finished.

        Raises `EventRefused`.
        """
        run = self._run
        assert site.program is not None
        membership = run.membership
        settings = run.settings
        programs = run.programs
        if settings.has_given_rounds:
            rounds = settings.rounds or 0
        is_finished = membership.phase == "ended" and rounds <= (settings.rounds or 0)
        run.has_length |= is_finished  # nobody asks for more, so this coordinator may end
        reached = run.declarations.resumed_from(membership)
        if not programs.by_site and reached and 0 < rounds <= reached.round:  # the store was lost
            is_finished = True
        members = dict.fromkeys(r.worker for r in membership.seats if r.alive and not r.settling)
        repeats_new_run = bool(settings.prepared and settings.prepared.repeats_new_run)
        has_workers = any(membership.seats[worker].role == "worker" for worker in members)
        is_repeated = repeats_new_run and not has_workers
        others = {} if is_finished else members | run.declarations.present
        warning = programs.compare(site, others)  # first, as a refused program is not recorded
        has_trained = reached is not None or any(membership.saved.by_worker.values())
        line = programs.admit(
            site, is_finished=is_finished, wants_new_run=is_repeated, has_trained=has_trained
        )
        if line and membership.phase == "ended":  # a longer loop, perhaps meant as a new experiment
            run.adviser.warn(line)
        elif line and settings.prepared:
            notify("program_changed", line, severity="info")
        if warning:
            run.adviser.warn(warning)
        fields = {"worker": site.worker, "command": site.program.command}
        run.history.add("program", fields, membership.generation)
        return is_finished

    def _derive_rounds(self, rounds: int, batch_divisor: int) -> None:
        """Give the run the rounds that its programs need. Raises `EventRefused`."""
        run = self._run
        if not rounds or any(r.alive and not r.settling for r in run.membership.seats):
            text = (
                f"this program's length does not fit the {run.settings.rounds} rounds with which "
                f"others have joined; run `gossamer stop`, and start everything again"
            )
            raise EventRefused("length", text, permanent=True)
        reached = run.declarations.resumed_from(run.membership)
        if reached is None:  # nothing is trained, so "auto" chooses for this length
            method = run.settings.given_method or run.settings.method
            if not run.membership.history:
                run.settings = run.settings.model_copy(update={"method": method})
            if note := outer_note(method, run.settings.workers, rounds, run.settings.max_workers):
                notify("auto_outer", note, severity="info")
        outer = reached.outer if reached else None
        run.replan(run.settings.with_rounds(rounds, outer, batch_divisor))
        notify(
            "rounds_derived",
            f"the programs' training loops take {rounds} rounds",
            severity="detail",
        )
