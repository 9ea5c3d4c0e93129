"""The job scripts of examples/slurm, unchanged, on a real Slurm that this check starts.

    python tests/stress/slurm.py [CASE ...]     # as root, with Debian's slurm-wlm and munge

Its three nodes are network namespaces, and their GPUs are only counted. The cases:

    sites      The coordinator and two FSDP2 sites are separate jobs. The site of two nodes reaches
               its time limit, and a rank of the other hangs. Both return, and end with one model.
    syncers    The same jobs with a syncer at each site. A rank of the site of two nodes hangs, the
               coordinator reaches its time limit, and that site is cancelled and submitted again.
    one_job    A recipe with a syncer, in one job. A worker raises; the job reaches its time limit;
               it is cancelled, and resumes when it is submitted again on other nodes.
    array      Four tasks of a job array share one site.json for two or three sites. The spare takes
               over from a task that saves and queues again, which then is the spare until the end.
"""

import argparse
import copy
import os
import re
import stat
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from harnesses.scheduler_nodes import (
    EXAMPLES,
    Nodes,
    background,
    call,
    isolate,
    named_nodes,
    require,
    require_one_model,
    run_cases,
    steps_of,
    text_of,
    trains,
    wait_until,
)

NODES = ("node1", "node2", "node3")
# A requeued job waits for `cred_expire` seconds, 120 by default.
CONFIGURATION = """
ClusterName=check
SlurmctldHost=login
SlurmUser=root
AuthInfo=cred_expire=15
StateSaveLocation=/run/slurm-state
SlurmdSpoolDir=/run/slurm-%n
SlurmdPidFile=/run/slurm-%n.pid
MailProg=/bin/true
MinJobAge=3600
MessageTimeout=30
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
SchedulerParameters=sched_interval=2
SlurmdParameters=config_overrides
GresTypes=gpu
NodeName=node[1-3] CPUs=64 RealMemory=512000 Gres=gpu:2
PartitionName=all Nodes=ALL Default=YES
PartitionName=first Nodes=node[1-2]
PartitionName=second Nodes=node3
"""
RECIPE = """
task = {name = "text", model = "llama-nano", data = "shakespeare"}
train = {workers = 2, rounds = 70, batch_size = 1, sequence_length = 16, device = "cpu"}
method = {name = "decoupled_diloco", inner_steps = 4, outer = "auto"}
run = {world = "cluster", threads = 1}
"""
# As sitecustomize.py: slows a recipe's steps until `hurry` exists, and fails one for `raise-SITE`.
FAULTS = """
import os, sys, time
if "SLURM_STEP_ID" in os.environ and "gossamer.launch.processes.reaper" not in sys.orig_argv:
    import torch
    def backward(*arguments, real=torch.Tensor.backward, **options):
        if os.path.exists(fault := "raise-" + os.environ["SLURM_PROCID"]):
            os.remove(fault)
            raise RuntimeError("CUDA error: an illegal memory access was encountered")
        time.sleep(0 if os.path.exists("hurry") else 1.5)
        return real(*arguments, **options)
    torch.Tensor.backward = backward
"""


def start_slurm(nodes: Nodes) -> None:
    Path("slurm.conf").write_text(CONFIGURATION)
    Path("gres.conf").write_text("Name=gpu File=/run/gpu[0-1]\n")
    for gpu in range(2):
        os.mknod(f"/run/gpu{gpu}", stat.S_IFCHR | 0o600, Path(os.devnull).stat().st_rdev)
    os.environ["SLURM_CONF"] = str(Path("slurm.conf").resolve())
    Path("/run/munge").mkdir()
    call("mungekey", "--keyfile=/run/key")
    call("munged", "--force", "--key-file=/run/key", "--seed-file=/run/seed", "--log-file=/run/log")
    background("slurmctld", "slurmctld", "-D")
    for name in NODES:
        background(name, *nodes.on(name), "slurmd", "-D", "-N", name)
    wait_until(lambda: call("sinfo", "-ho", "%t") == "idle", f"{call('sinfo', '-V')} is up")


class Job:
    """A submitted script of examples/slurm."""

    def __init__(self, options: str, script: str, *arguments: str) -> None:
        path = EXAMPLES / "slurm" / script
        self.id = call("sbatch", "--parsable", *options.split(), path, *arguments)

    def task(self, index: int) -> Job:
        """Return one task of this array."""
        task = copy.copy(self)
        task.id = f"{self.id}_{index}"
        return task

    @property
    def log(self) -> str:
        return text_of(f"slurm-{self.id}.out")

    def field(self, name: str) -> str:
        return re.findall(rf"\b{name}=(\S+)", call("scontrol", "show", "job", self.id))[0]

    def reach_time_limit(self) -> None:
        """Move the time limit to within three minutes, for the job's present start only."""
        hours, minutes, _ = map(int, self.field("RunTime").split(":"))
        call("scontrol", "update", f"job={self.id}", f"TimeLimit={60 * hours + minutes + 3}")
        wait_until(lambda: self.field("Restarts") == "1", f"job {self.id} has queued itself again")
        call("scontrol", "update", f"job={self.id}", "TimeLimit=60")

    def cancel(self) -> None:
        call("scancel", self.id)
        self.ends_as("CANCELLED")

    def ends_as(self, state: str) -> None:
        wait_until(lambda: not call("squeue", "-hj", self.id), f"job {self.id} has ended")
        require(self.field("JobState") == state, f"it is {state}")


def submit_site(index: int) -> Job:
    options = ("-p first --gpus-per-node=1", "-p second --nodes=1 --gpus-per-node=2")[index]
    return Job(options, "site.sbatch", f"files/site-{index}.json", "train.py")


def submit_separate_jobs(method: str) -> tuple[Job, Job, Job]:
    """Return the jobs of the coordinator, the site of two nodes and the other, once they train."""
    run = f"--method {method} --workers 2 --rounds 150 --set network.deadline=30s"
    call("gossamer", "prepare", *run.split(), "--coordinator", "node3:7700", "--out", "files")
    wide, narrow = submit_site(0), submit_site(1)
    coordinator = Job("--nodelist=node3", "coordinator.sbatch", "files/coordinator.json")
    wait_until(lambda: trains(0) and trains(1), "both sites train")
    return coordinator, wide, narrow


def checkpoints(site: int) -> set[Path]:
    return set(Path("runs").glob(f"**/worker-{site:03}/**/round-*/state.json"))


def returns(site: int, start: int) -> None:
    wait_until(lambda: trains(site, start), f"site {site} trains again")
    first = steps_of(site)[-1][0]
    require(first > 0, f"it has continued at step {first}")


def hang_a_rank(site: int, job: Job) -> None:
    Path(f"hang-{site}").touch()
    returns(site, 1)
    require(job.field("Restarts") == "0", "the hung rank has not cost the job its nodes")


def finish(*jobs: Job) -> None:
    Path("hurry").touch()
    for job in jobs:
        job.ends_as("COMPLETED")


def sites() -> None:
    coordinator, wide, narrow = submit_separate_jobs("factored_gossip:inner_steps=4,outer=auto")
    before = checkpoints(0)
    wide.reach_time_limit()
    require(checkpoints(0) - before, "site 0 has saved before its time limit")
    returns(0, 1)
    hang_a_rank(1, narrow)
    finish(wide, narrow, coordinator)
    require_one_model()


def syncers() -> None:
    method = "decoupled_diloco:inner_steps=4,outer=auto,syncers=2,syncers_divide=learners"
    coordinator, wide, narrow = submit_separate_jobs(method)
    hang_a_rank(0, wide)
    coordinator.reach_time_limit()
    before, starts = checkpoints(0), len(steps_of(0))
    wide.cancel()
    require(checkpoints(0) - before, "site 0 has saved at scancel")
    wide = submit_site(0)
    returns(0, starts)
    finish(wide, narrow, coordinator)
    require_one_model()


def one_job() -> None:
    Path("my.toml").write_text(RECIPE)
    Path("sitecustomize.py").write_text(FAULTS)
    call("gossamer", "prepare", "my.toml", "--coordinator", "localhost:7700", "--out", "files")
    Job("--nodes=3", "run.sbatch", "files", "my.toml").ends_as("FAILED")

    def submit(nodes: str) -> Job:
        options = f"--nodes=2 --nodelist={nodes} --export=ALL,PYTHONPATH={Path.cwd()}"
        return Job(options, "run.sbatch", "files", "my.toml")

    def next_round(job: Job, offset: int, what: str) -> int:
        """Wait until site 1 logs two rounds beyond this offset of the log; return the first."""
        rounds = re.compile(r"^1: .*round (\d+) done", re.MULTILINE)
        wait_until(lambda: len(rounds.findall(job.log, offset)) >= 2, what)
        return int(rounds.findall(job.log, offset)[0])

    job = submit("node[1-2]")
    firsts = [next_round(job, 0, "the run trains, with its syncer")]
    Path("raise-1").touch()
    wait_until(lambda: "CUDA error" in job.log, "worker 1 has raised")
    firsts.append(next_round(job, len(job.log), "it trains again"))
    job.reach_time_limit()
    firsts.append(next_round(job, len(job.log), "the requeued job trains"))
    job.cancel()
    job = submit("node[2-3]")
    firsts.append(next_round(job, 0, "the new job trains"))
    require(firsts == sorted(set(firsts)), f"each start has continued the run: rounds {firsts}")
    finish(job)


def array() -> None:
    run = "--method recommended:inner_steps=4 --workers 2:3 --rounds 64"
    call("gossamer", "prepare", *run.split(), "--coordinator", "node3:7700", "--out", "files")
    coordinator = Job("--nodelist=node3", "coordinator.sbatch", "files/coordinator.json")
    options = "--array=0-3 --nodes=1 --gpus-per-node=1 --cpus-per-task=4 --mem=8G"
    job = Job(options, "site.sbatch", "files/site.json", "train.py")
    tasks = [job.task(index) for index in range(4)]

    def places_of(task: Job) -> list[int]:
        return [int(place) for place in re.findall(r"this machine is site (\d)", task.log)]

    # Added sites are numbered after the syncer, which is 2.
    wait_until(lambda: all(map(trains, (0, 1, 3))), "three sites train")
    require(sorted(map(places_of, tasks)) == [[], [0], [1], [3]], "each has its own place")
    spare = min(tasks, key=places_of)
    require("waits as a spare" in spare.log, "the fourth task says that it is a spare")
    leaver = next(filter(places_of, reversed(tasks)))  # the last task has the array's own job id
    (place,) = places_of(leaver)
    before = checkpoints(place)
    call("scancel", "--batch", "--signal=USR1", leaver.id)  # as before its time limit
    returns(place, 1)
    require(checkpoints(place) - before, f"task {leaver.id} has saved")
    require(places_of(spare) == [place], f"the spare has become site {place}")
    wait_until(lambda: "waits as a spare" in leaver.log, "the requeued task is the spare")
    require(sum(int(task.field("Restarts")) for task in tasks) == 1, "no other task was requeued")
    finish(*tasks, coordinator)
    require_one_model()
    require(text_of("model-3") == text_of("model-0"), "the added site has that model too")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("cases", nargs="*", metavar="CASE")
    chosen = parser.parse_args().cases
    isolate("slurmctld", "slurmd", "munged")
    with named_nodes(NODES) as nodes:
        start_slurm(nodes)
        run_cases({case.__name__: case for case in (sites, syncers, one_job, array)}, chosen)


if __name__ == "__main__":
    main()
