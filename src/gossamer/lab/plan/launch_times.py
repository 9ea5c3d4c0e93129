"""The times of `launch --hosts` before the first step, and after the hosts have the final model.

The constants are measured with a Hugging Face Trainer on a CPU, in `benchmarks/real_race`.
"""

import math

from gossamer.core.checks import LOGINS_AT_ONCE, PARALLEL_FETCH_BYTES_MIN
from gossamer.lab.plan.links import site_rates
from gossamer.lab.plan.question import Question
from gossamer.sim.compute import BYTES_PER_VALUE

FIRST_LOGINS_S = 5.0  # which check the hosts, and bring them the code
_LAST_LOGINS_S = 10.0  # which fetch the small files and the logs, one after the other

# Seconds of one core on the first host, mostly for imports.
_SUPERVISOR_CPU_S = 0.7  # it has two
_SERVER_CPU_S = 2.8  # of the coordinator, and again of a syncer
_PROGRAM_CPU_S = 8.7
_DELIVERY_CPU_S = 2.5  # after the last merge: the Trainer's end, and the model's checksums


def start_s(question: Question) -> float:
    """Return the time from the command to the first step."""
    first = question.sites[0]
    in_a_row_s = _SUPERVISOR_CPU_S + _SERVER_CPU_S + _PROGRAM_CPU_S
    all_s = in_a_row_s + _SUPERVISOR_CPU_S + _SERVER_CPU_S
    computing_s = max(in_a_row_s, all_s / (first.cores or math.inf))
    reading_s = (_model_bytes(question) + question.frozen_bytes) / question.disk_rate
    return FIRST_LOGINS_S + computing_s + reading_s


def download_s(question: Question) -> float:
    """Return the time from the final model to the command's end, if the launcher's link is fast."""
    num_bytes = _model_bytes(question)
    num_senders = LOGINS_AT_ONCE if num_bytes >= PARALLEL_FETCH_BYTES_MIN else 1
    rates = site_rates(question.network, question.num_sites)[:num_senders]
    delivery_s = _DELIVERY_CPU_S / question.sites[0].thread_speed
    return delivery_s + num_bytes / sum(rates) + _LAST_LOGINS_S


def _model_bytes(question: Question) -> float:
    return BYTES_PER_VALUE["fp32"] * question.num_trained
