"""The shell script with which a login finds a host's Python, and runs the agent in it.

A command over SSH lacks the user's interactive settings, and providers often activate their Python
only there. So unless --activate names the environment, the script also asks an interactive shell.
The Python that the launcher has brought comes last.
"""

import re
import shlex
import sys

from gossamer.launch.ssh.host import loader
from gossamer.launch.ssh.host.agent import MARK
from gossamer.launch.ssh.host.folders import PYTHON, ROOT, TOOLS

NO_RSYNC = 96
ACTIVATE_FAILED = 97
NO_PYTHON = 98

_OLDEST_MINOR = 14
_USUAL = ["python3", "python"]
VERSIONS = [f"3.{minor}" for minor in range(_OLDEST_MINOR, 20)]
OLDEST = VERSIONS[0]
_NUMBERED = [f"python{version}" for version in VERSIONS]
_FINDS = (
    "import sys; from importlib.util import find_spec; "
    f"sys.exit(sys.version_info < (3, {_OLDEST_MINOR}) or not find_spec(sys.argv[1]))"
)
_RUNS_AGENT = f"import json; s = json.loads(input()); exec(s[{loader.__name__!r}]); run_agent(s)"
# Its arguments are a package, and the Pythons that may have it.
_DEFINES_TRY = f"""try() {{
  package=$1; shift
  for python; do
    command -v "$python" >/dev/null || continue
    "$python" -Pc {shlex.quote(_FINDS)} "$package" </dev/null 2>/dev/null || continue
    PATH=$PATH${{shell_path:+:$shell_path}}  # for the user's tools, such as uv
    echo {MARK}
    exec "$python" -Pc {shlex.quote(_RUNS_AGENT)}
  done
}}"""
_SHOWS = f'echo "{MARK}$HF_HOME{MARK}$PATH"'
_INTERACTIVELY = f'exec "$SHELL" -ic {shlex.quote(_SHOWS)}'
# Start-up files may print anything, hang, or leave a process that holds the pipe. Many start tmux
# unless TMUX is set.
_ASKS_SHELL = f"""export SHELL
shown=$(TMUX=none timeout -s KILL 20 "$SHELL" -lc {shlex.quote(_INTERACTIVELY)} \\
  </dev/null 2>/dev/null | timeout 20 grep -a -m1 {MARK} 2>/dev/null)
shown=${{shown#*{MARK}}}
shell_hf_home=${{shown%{MARK}*}}
shell_path=${{shown#*{MARK}}}
[ -z "$shell_hf_home" ] || export HF_HOME="$shell_hf_home"
login_path=$PATH
shell_first=${{shell_path:+$shell_path:}}$PATH"""


def script_for(
    activate: str | None, host_folder: str, *, is_local: bool, needs_gossamer: bool
) -> str:
    """Return the script. It prints `MARK` before the agent runs, or exits with a code above."""
    packages = ["gossamer", "torch", "os"] if needs_gossamer else ["torch", "os"]
    lines = [
        *_entry(activate, host_folder),
        f"command -v rsync || exit {NO_RSYNC}",
        _DEFINES_TRY,
    ]
    if activate:  # the user's choice stands, unless it is too old
        lines += [_try(package, _USUAL) for package in packages]
        lines += [_try(package, _NUMBERED) for package in packages]
    elif is_local:
        lines.append(_try("os", [sys.executable]))
    else:
        lines.append(_ASKS_SHELL)
        for package in packages:
            # A host in a lab may have this machine's Python.
            lines += ["PATH=$login_path", _try(package, ["python3", sys.executable, "python"])]
            lines += ["PATH=$shell_first", _try(package, [*_USUAL, *_NUMBERED])]
    lines += ["PATH=${login_path:-$PATH}", f'try os "$tools/{PYTHON}/bin/python3"']
    # In braces the shell reads all of it first, and leaves the rest of stdin to the agent.
    return "\n".join(["{", *lines, f"exit {NO_PYTHON}", "}\n"])


def as_user(activate: str | None, host_folder: str) -> str:
    """Return lines that give a script the user's PATH, and the folder of the tools as $tools."""
    asks = [] if activate else [_ASKS_SHELL, "PATH=$shell_first"]
    return "\n".join([*_entry(activate, host_folder), *asks])


def _entry(activate: str | None, host_folder: str) -> list[str]:
    """Return a script's first lines. They find the same folder as `host.folders.root`."""
    start, _, rest = host_folder.partition("/")
    if re.fullmatch(r"~[\w.-]*", start):
        parent = f"{start}/{shlex.quote(rest)}" if rest else start
    else:
        parent = ("" if host_folder.startswith("/") else "~/") + shlex.quote(host_folder)
    return [
        "cd",
        f"eval {shlex.quote(activate or ':')} </dev/null || exit {ACTIVATE_FAILED}",
        f"tools={parent}/{ROOT}/{TOOLS}",
    ]


def _try(package: str, pythons: list[str]) -> str:
    return shlex.join(["try", package, *pythons])
