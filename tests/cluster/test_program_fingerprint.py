"""What counts as a change of a program, and what a scheduler may vary."""

import importlib.util
import os
import shlex
import sys
from pathlib import Path

import pytest

from gossamer.cluster.coordinator.agreements.programs import Programs
from gossamer.cluster.program_fingerprint import (
    changes_since,
    of_command,
    of_this_process,
    record_outputs,
    record_program,
    recorded_program,
)
from gossamer.core.redaction import without_values
from gossamer.runtime.membership.protocol import Declaration, ProgramFingerprint, Stage
from gossamer.runtime.membership.spec import EventRefused


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("pkg").mkdir()
    for name in "train.py", "pkg/main.py", "x.yaml", "run.sh", "scores.json":
        Path(name).write_text("first")


def taken(command: str, key: bytes = b"") -> ProgramFingerprint:
    return of_command(shlex.split(command), Path.cwd(), key)


@pytest.mark.parametrize(
    ("command", "edited", "changes"),
    [
        ("python -u train.py", "train.py", "train.py"),
        ("python train.py --config=x.yaml", "x.yaml", "x.yaml"),
        ("python -u -m pkg.main", "pkg/main.py", "main.py"),
        ("torchrun --standalone train.py -c x.yaml", "x.yaml", "x.yaml"),
        ("bash -lc 'cd . && python train.py; echo'", "train.py", "train.py"),
        ("srun bash run.sh", "run.sh", "run.sh"),
        ("trl sft --config x.yaml", "x.yaml", "x.yaml"),
        ("python train.py --out scores.json", "scores.json", ""),
        ("python train.py new.txt", "new.txt", ""),
    ],
)
def test_an_edit_is_named(command: str, edited: str, changes: str) -> None:
    earlier = {0: taken(command)}
    assert not changes_since(earlier, 0, taken(command))
    Path(edited).write_text("second")
    assert changes_since(earlier, 0, taken(command)) == changes


@pytest.mark.parametrize(
    ("command", "is_changed"),
    [
        ("python train.py --lr 0.{job}", True),
        ("python train.py --lora_rank={other}", True),
        ("env LR={other} python train.py", True),
        ("sh -c 'python train.py --lr $LR'", True),
        ("trl grpo --beta {other} --reward train.py", True),
        ("srun -c {other} torchrun --nnodes {other} --rdzv-id {job} train.py --epochs 3", False),
        ("python -m torch.distributed.run --nnodes={other} -m pkg.main", False),
        ("python train.py --scratch out/job-{job} --master_port {other}", False),
        ("python train.py --output_dir out/at-{other}", False),
        ("python train.py --hub_token {other} --run_name {other}", False),
        ("python train.py --eos_token {other}", True),
    ],
)
def test_arguments_count_unless_a_scheduler_varies_them(
    monkeypatch: pytest.MonkeyPatch, command: str, is_changed: bool
) -> None:
    found = []
    for job, other in ("3", "16"), ("4", "32"):
        monkeypatch.setenv("SLURM_JOB_ID", job)
        monkeypatch.setenv("LR", other)
        found.append(taken(command.format(job=job, other=other)))
    assert changes_since({0: found[0]}, 0, found[1]) == "its arguments" * is_changed


def test_only_what_the_program_may_have_written_becomes_an_output() -> None:
    command = "python train.py --config a.json --csv losses.csv old.txt later.txt"
    for name in "a.json", "losses.csv", "old.txt", "later.txt":
        Path(name).write_text("first")
    record_program(taken(command), "outcome")
    for name, edited_s in ("old.txt", 1), ("train.py", 3), ("a.json", 3), ("losses.csv", 3):
        Path(name).write_text("second")
        os.utime(name, (edited_s, edited_s))
    record_outputs(command.split(), Path("outcome"), began_s=2)
    Path("later.txt").write_text("second")
    assert (earlier := recorded_program("outcome"))
    assert changes_since({0: earlier}, 0, taken(command)) == "train.py, a.json, old.txt, later.txt"


def test_secrets_stay_at_the_site() -> None:
    program = taken(
        "env HF_TOKEN=hush python train.py --api-key hush --hub_token=hush --max_tokens 5 "
        "--data sftp://me:hush@host/x --db-pass=hush"
    )
    assert "hush" not in program.model_dump_json() and "--max_tokens 5" in program.command


@pytest.mark.parametrize(
    ("command", "shown"),
    [
        (
            "python train.py --lr=3e-4 --seed -1 --bf16",
            "python train.py --lr=3e-4 --seed -1 --bf16",
        ),
        ("/opt/bin/python3.14 a/b.py --x hush hush", "python3.14 a/b.py --x *** ***"),
        ("env A=hush B=2 python -m pkg.train -m hush", "env A=*** B=2 python -m pkg.train -m ***"),
        ("torchrun --standalone train.py hush.py", "torchrun --standalone train.py ***"),
        ("trainer fit db.login=hush +lr=.5", "trainer *** db.login=*** +lr=.5"),
        ("tool -phush -p hush --p hush=1 aHVzaA== 'a hush'", "tool *** -p *** --p *** *** ***"),
        ("tool --id=12345678901234567890 --id 12e4567", "tool --id=*** --id ***"),
        ('tool https://a/?hush=1 \'{"key": "hush"}\'', "tool *** ***"),
        ("sh -c 'KEY=hush python train.py --n 4'", "sh -c *** python train.py --n 4"),
    ],
)
def test_others_see_only_the_options_names_and_numbers(command: str, shown: str) -> None:
    assert taken(command).command == shown
    assert without_values(shown.split()) == shown  # as a report applies it once more


def test_odd_arguments_and_large_files_are_not_read() -> None:
    Path("large.txt").write_text("x" * 2**21)
    words = ["sh", "-c", "echo '", "large.txt", "/dev/zero", "pkg", "", "x" * 5000, "\udcff"]
    assert '"files":{}' in of_command(words, Path.cwd()).model_dump_json()


def test_an_argument_cannot_be_guessed_without_the_sites_key() -> None:
    command = "python train.py --db-pass hush --lr 1"
    own = taken(command, b"one")
    for guess in taken(command), taken(command, b"other"):
        assert not {*own.arguments} & {*guess.arguments}
    other_word, other_number = command.replace("hush", "x"), command.replace("1", "2")
    assert not changes_since({0: own}, 0, taken(command, b"one"))
    assert changes_since({0: own, 1: taken(command, b"other")}, 0, taken(other_word, b"one"))
    assert not changes_since({0: own}, 0, taken(command, b"renewed"))
    assert changes_since({0: own}, 0, taken(other_number, b"renewed"))


def site(worker: int, arguments: str = "", **allowed: bool) -> Declaration:
    program = taken(f"python train.py {arguments}").model_copy(update=allowed)
    return Declaration(worker=worker, stage=Stage.START, program=program)


@pytest.mark.parametrize(
    ("edited", "lr", "is_refused"),
    [("train.py", 1, True), ("x.yaml", 1, True), ("new.txt", 2, True), ("scores.json", 1, False)],
)
def test_a_changed_program_continues_a_run_only_at_its_users_word(
    edited: str, lr: int, *, is_refused: bool
) -> None:
    def admit(lr: int, *, has_trained: bool = True, resumes: bool = False) -> None:
        declared = site(0, f"x.yaml scores.json --lr {lr}", may_continue=resumes, may_differ=False)
        programs.admit(declared, is_finished=False, wants_new_run=False, has_trained=has_trained)

    programs = Programs({})
    admit(0, has_trained=False)
    admit(1, has_trained=False)  # a mistake was mended before anything was saved
    Path(edited).write_text("second")
    for _ in range(2 * is_refused):
        with pytest.raises(EventRefused, match=r"--resume.*--new-run"):
            admit(lr)
    admit(lr, resumes=is_refused)
    admit(lr)  # as at a restart


def test_a_site_with_other_code_is_refused_unless_that_is_meant() -> None:
    programs, strict = Programs({}), {"may_continue": False, "may_differ": False}
    first = site(0, "x.yaml", **strict)
    Path("x.yaml").write_text("this site's paths")
    assert "x.yaml" in programs.compare(site(1, "x.yaml", **strict), {0: first})
    Path("train.py").write_text("stale")
    with pytest.raises(EventRefused, match=r"in train.py.*--own-code"):
        programs.compare(site(1, **strict), {0: first})
    own = site(1, may_continue=False, may_differ=True)
    programs.admit(first, is_finished=False, wants_new_run=False)
    assert "train.py" in programs.compare(own, {0: None})
    programs.admit(own, is_finished=False, wants_new_run=False, has_trained=True)
    assert "train.py" in programs.compare(first, {1: None})  # it may restart
    with pytest.raises(EventRefused, match="worker 2 differs from that of worker 0"):
        programs.compare(site(2, **strict), {0: None, 1: None})


def test_a_finished_run_takes_only_its_own_programs() -> None:
    programs, finished = Programs({}), {"is_finished": True, "wants_new_run": False}
    assert not programs.admit(site(0, "--lr 1"), **finished)  # as of an earlier release
    for worker in 0, 1:
        programs.admit(site(worker, f"--part {worker}"), is_finished=False, wants_new_run=False)
    programs = Programs({"programs": programs.dump()})
    assert not programs.admit(site(0, "--part 1"), **finished)  # machines swap their places
    assert not programs.admit(site(2, "--part 2"), **finished)
    with pytest.raises(EventRefused, match=r"its arguments.*--new-run"):
        programs.admit(site(0, "--part 0 --lr 1"), **finished)
    Path("train.py").write_text("mended")
    assert "train.py" in programs.admit(site(0), is_finished=False, wants_new_run=False)
    assert "worker 1 differs from that of worker 0 in train.py" in programs.compare(
        site(0), {1: None}
    )
    assert not programs.compare(site(0), {1: site(1, "--part 1")})


def test_programs_without_a_length_are_compared_before_either_has_joined() -> None:
    programs, warnings = Programs({}), []
    for worker in 0, 1:
        Path("train.py").write_text(f"version {worker}")
        declared = site(worker).model_copy(update={"stage": Stage.PROGRAM})
        programs.admit(declared, is_finished=False, wants_new_run=False)
        warnings.append(programs.compare(declared, {}))
    assert not warnings[0] and "in train.py" in warnings[1]


def test_a_lazy_module_counts_without_being_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("lazy.py").write_text("raise SystemExit('loaded')")
    spec = importlib.util.spec_from_file_location("lazy", Path("lazy.py").resolve())
    module = importlib.util.module_from_spec(spec)
    importlib.util.LazyLoader(spec.loader).exec_module(module)
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "blocked", None)
        patch.setitem(sys.modules, "lazy", module)
        patch.setattr(sys, "argv", ["train.py"])
        files = of_this_process().files
    assert set(files) == {"train.py", "lazy.py"}
