"""A program's fingerprint: digests of its arguments, its code and the small files that it names.

A supervisor takes the fingerprint of its command line. The process that joins adds its own script,
files and modules, which a shell or another wrapper may hide from the supervisor.

An argument may be a password, which a plain digest would let the coordinator guess. So a site that
has a private key digests its arguments with that.
"""

import hashlib
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from pathlib import Path

from gossamer.cluster.outcome import OUTCOME_VARIABLE, is_launched
from gossamer.cluster.site_name import site_name
from gossamer.core.files.atomic import write_atomically
from gossamer.core.redaction import without_values, words_of
from gossamer.printing import printable
from gossamer.runtime.membership.protocol import FILES_COMPARED, ProgramFingerprint

PROGRAM_VARIABLE = "GOSSAMER_PROGRAM"
JOB_IDS = ("SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID", "JOB_ID")
_AT_COORDINATOR = "`gossamer start coordinator.json --new-run`"
NEW_RUN = "`gossamer launch` without --resume" if is_launched() else _AT_COORDINATOR
_BYTES_MAX = 2**20
# Variables whose values a scheduler changes when it starts the same program again.
_OF_JOB = (*JOB_IDS, "SLURM_ARRAY_JOB_ID", "HOSTNAME", "SLURMD_NODENAME", "MASTER_ADDR", "TMPDIR")
_TOKEN = r"(?<!(?:eos|bos|pad|unk|sep|cls)[-_])(?<!mask[-_])token"  # not one of a tokenizer
_SECRET = rf"[\w.-]*(?:{_TOKEN}|secret|password|(?:api|access)[-_]?key)"
# Options that may differ between two starts of the same program, as a renewed token does.
_VARIED = re.compile(
    rf"-*({_SECRET}|((local|node|machine)[-_])rank|(master|rdzv|main.process)[-_]\w+|host|port"
    r"|dist.url|init.method|(run|job).(name|id)|(log(ging)?|out(put)?|save|results?).?dir"
    r"|cuda_visible_devices)=",
    re.IGNORECASE,
)
# Words in an option or a file name which suggest that the program writes the file, or reads it.
_OUTPUT = re.compile(r"(?<![a-z])(out|output|log|save|result|metric|report)s?(file)?(?![a-z])")
_SETTINGS = re.compile(r"conf|cfg|args|param|setting|deepspeed")
_INPUT = re.compile(rf"^(@|-c=)|{_SETTINGS.pattern}|data|input|train.file")
_STARTER = re.compile(r"python|torchrun|srun|mpirun|accelerate|deepspeed")
_SOURCES = (".py", ".sh", ".yaml", ".yml", ".toml")


def of_command(words: Sequence[str], directory: Path, key: bytes = b"") -> ProgramFingerprint:
    """Return the fingerprint of a command line that is run in `directory`, with a secret `key`."""
    keyed = partial(_digest, key=key and hashlib.blake2b(key, person=b"arguments").digest())
    arguments, paths = _arguments(words), dict[str, str]()
    for argument in arguments:
        option, _, value = argument.rpartition("=")
        path = value.replace(".", "/") + ".py" if option == "-m" else value.removeprefix("@")
        name = Path(path).name
        if name.endswith(_SOURCES) or not _OUTPUT.search(f"{option} {name}"):
            paths[path if name in paths else name] = path
    return ProgramFingerprint(
        command=printable(without_values(list(words_of(words)))),
        directory=printable(str(directory)),
        arguments=tuple((keyed(word), keyed(_without_job(word))) for word in arguments[:1024]),
        files=_digests(paths, directory),
        key_id=keyed("") if key else "",
    )


def of_this_process() -> ProgramFingerprint:
    """Return the fingerprint of the running program."""
    own = outer = of_command(sys.argv, Path.cwd())
    if given := os.environ.get(PROGRAM_VARIABLE):
        outer = ProgramFingerprint.model_validate_json(given)
    paths = {name: path for name, (path, _) in own.files.items()} | dict(_own_modules())
    paths = {name: os.path.relpath(path, outer.directory) for name, path in paths.items()}
    # The supervisor's digests come first, as a file may be edited while the model loads.
    paths = {name: path for name, path in paths.items() if path not in outer.files.get(name, ())}
    files = outer.files | _digests(paths, Path(outer.directory))
    if former := recorded_program(os.environ.get(OUTCOME_VARIABLE)):  # outputs stay outputs
        files |= {name: (path, "") for name, (path, digest) in former.files.items() if not digest}
    files = dict(islice(files.items(), FILES_COMPARED))
    return outer.model_copy(update={"files": files, "machine": site_name()})


def with_files_of(program: ProgramFingerprint, earlier: ProgramFingerprint) -> ProgramFingerprint:
    """Return a command's fingerprint with the files that an earlier process found, as of now."""
    paths = {name: path for name, (path, _) in earlier.files.items()}
    files = program.files | _digests(paths, Path(program.directory))
    return program.model_copy(update={"files": files})


def differing_files(one: ProgramFingerprint, other: ProgramFingerprint) -> list[str]:
    """Return the names of the files that both programs have, with different content."""
    both = ((n, one.files[n][1], other.files[n][1]) for n in one.files if n in other.files)
    return [name for name, ours, theirs in both if ours and theirs and ours != theirs]


def changes_since(
    earlier: Mapping[int, ProgramFingerprint],
    worker: int,
    program: ProgramFingerprint,
    counts: Callable[[str], bool] = bool,
) -> str:
    """Return what has changed in a site's program; empty if any site has run this program.

    Args:
        counts: returns whether the file of a name is compared.
    """
    found = {}
    for site, other in earlier.items():
        found[site] = [*filter(counts, differing_files(program, other))][:8]
        if worker not in earlier:  # its arguments and data may be its own
            found[site] = [*filter(is_code, found[site])]
        elif not _has_arguments_of(program, other, is_own=site == worker):
            found[site].append("its arguments")
    return min((", ".join(names) for names in found.values()), key=len, default="")


def _has_arguments_of(
    program: ProgramFingerprint, other: ProgramFingerprint, *, is_own: bool
) -> bool:
    if program.key_id != other.key_id:  # a renewed key leaves only the options and numbers
        return is_own and program.command == without_values(other.command.split())
    pairs = zip(program.arguments, other.arguments, strict=False)
    is_alike = all(ours[0] == theirs[0] or ours[1] == theirs[1] for ours, theirs in pairs)
    return is_alike and len(program.arguments) == len(other.arguments)


def is_code(name: str) -> bool:
    """Return whether a file is Python's. Sites may have their own settings and job scripts."""
    return name.endswith(".py")


def is_code_or_settings(name: str) -> bool:
    """Return whether a file is neither data nor an output, which may grow during a run."""
    return name.endswith(_SOURCES) or bool(_SETTINGS.search(name))


def changed_message(changes: str) -> str:
    """Return the refusal of a changed program by a finished run."""
    return (
        f"the run has finished, with another program (changed: {changes}). To train this one, "
        f"begin a new run with {NEW_RUN}; `gossamer export` writes the finished run's model"
    )


def record_program(program: ProgramFingerprint, outcome: Path | str | None) -> None:
    """Keep a fingerprint beside the outcome file of `gossamer start`, if the disk allows."""
    with suppress(OSError):
        if outcome:
            write_atomically(Path(f"{outcome}.program"), program.model_dump_json())


def record_outputs(words: Sequence[str], outcome: Path | None, began_s: float) -> None:
    """Clear the recorded digests of the files that were written while a program ran.

    Code, settings and data keep theirs, as people edit those for the next experiment meanwhile.
    """
    if program := recorded_program(outcome):
        inputs = " ".join(filter(_INPUT.search, _arguments(words)))
        for name in differing_files(program, with_files_of(program, program)):
            path = program.files[name][0]
            is_input = name.endswith(_SOURCES) or name in inputs or _INPUT.search(name)
            if not is_input and Path(program.directory, path).stat().st_mtime >= began_s:
                program.files[name] = path, ""
        record_program(program, outcome)


def recorded_program(outcome: Path | str | None) -> ProgramFingerprint | None:
    """Return the fingerprint beside an outcome file, if there is one."""
    with suppress(OSError, ValueError):
        if outcome:
            return ProgramFingerprint.model_validate_json(Path(f"{outcome}.program").read_bytes())
    return None


def _arguments(words: Sequence[str]) -> list[str]:
    """Return a command's script, its arguments as OPTION=VALUE, and assignments to variables."""
    found: list[str] = []
    for word in words_of(words):
        is_value = found and re.fullmatch(r"-[^=]+", found[-1]) and not word.startswith("--")
        is_value = is_value and word != "-m" and not word.endswith(".py")
        found.append(f"{found.pop()}={word}" if is_value else word)
    # The words before the script are those of srun or torchrun, which vary from job to job.
    is_script = re.compile(r".*\.(py|sh)$|(-m|--module)=(?!torch\.|accelerate|deepspeed)").match
    first = next((index for index, word in enumerate(found) if is_script(word)), 0)
    first *= any(_STARTER.match(Path(word).name) for word in found[:first])
    kept = (word for index, word in enumerate(found) if index >= first or re.match(r"\w+=", word))
    return [word for word in kept if not _VARIED.match(word)]


def _without_job(argument: str) -> str:
    for name in filter(os.environ.get, _OF_JOB):
        argument = re.sub(rf"(?<![\d.]){re.escape(os.environ[name])}(?!\d)", name, argument)
    return argument


def _own_modules() -> Iterator[tuple[str, str]]:
    """Yield name and path of the imported modules in the script's folder that are not installed."""
    main = sys.modules["__main__"]
    root = Path.cwd() if getattr(main, "__spec__", None) else Path(sys.argv[0]).resolve().parent
    libraries = (f"{Path(os.__file__).parent}/", f"{Path(__file__).parents[1]}/")
    for module in list(sys.modules.values()):
        try:
            path = str(object.__getattribute__(module, "__file__"))  # which loads no lazy module
        except AttributeError:
            continue
        if path.startswith(f"{root}/") and not (path.startswith(libraries) or "-packages/" in path):
            yield path.removeprefix(f"{root}/"), path


def _digests(paths: Mapping[str, str], directory: Path) -> dict[str, tuple[str, str]]:
    """Return path and digest of the small text files among these paths, by name."""
    found: dict[str, tuple[str, str]] = {}
    for name, path in paths.items():
        with suppress(OSError, UnicodeError):  # no path, or no text
            file = directory / path
            fits = len(found) < FILES_COMPARED and len(path) <= 256 and path.isprintable()
            if fits and file.is_file() and file.stat().st_size <= _BYTES_MAX:
                found[name] = os.path.normpath(path), _digest(file.read_text("utf-8"))
    return found


def _digest(text: str, key: bytes = b"") -> str:
    return hashlib.blake2b(text.encode(errors="replace"), digest_size=8, key=key).hexdigest()
