"""The speed of this machine's cores, which on a shared machine changes from hour to hour."""

import os
import time
from multiprocessing.pool import ThreadPool
from pathlib import Path
from statistics import mean

import torch

from program import train

_PROBE_S = 4.0


def micro_batch_cpu_s(job: str, data: Path) -> float:
    """Return the CPU time that a job's micro-batch now takes while all cores are busy."""
    tokenizer = train.tokenizer_of(job)
    examples = train.examples_of(job, tokenizer, data, "train")
    size = train.MICRO_BATCHES[job]
    batches = [
        tokenizer.pad(examples[first :: len(examples) // size][:size], return_tensors="pt")
        for first in range(32)
    ]
    cores = len(os.sched_getaffinity(0))
    models = [train.first_model(job, data).train() for _ in range(cores)]
    end_s = time.monotonic() + _PROBE_S

    def probe(model: torch.nn.Module) -> float:
        torch.set_num_threads(1)
        seconds = []
        for batch in batches:
            began_s = time.thread_time()
            model(**batch).loss.backward()
            seconds.append(time.thread_time() - began_s)
            if len(seconds) > 2 and time.monotonic() > end_s:
                break
        return mean(seconds[1:])  # the first allocates the gradients

    threads = torch.get_num_threads()
    with ThreadPool(cores) as pool:
        seconds = pool.map(probe, models)
    torch.set_num_threads(threads)
    return round(mean(seconds), 3)
