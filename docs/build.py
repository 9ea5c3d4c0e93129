"""Build the documentation site: the pages of this repository, and a reference of the package.

    python docs/build.py
    python -m http.server --bind 127.0.0.1 --directory build/docs/site

The reference is made from what `gossamer` prints about itself, so it cannot differ from that. The
build fails for a link that leads nowhere. Neither building nor reading the site needs a network.
"""

import contextlib
import inspect
import io
import json
import re
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import tomli_w

import gossamer as gm
from gossamer import events
from gossamer.cli import run
from gossamer.core.settings import Settings
from gossamer.methods import METHODS, PRESETS

ROOT = Path(__file__).resolve().parent.parent
REFERENCE = "docs/reference"
METHOD_PAGES = f"{REFERENCE}/methods"
INDENT = " " * 12  # of the text in a method's docstring
SECTION = re.compile(
    rf"^(\S.{{0,9}}[^\s:]):? +(.*(?:\n{INDENT}.*|\n(?=\n{INDENT}))*)", flags=re.MULTILINE
)
LANGUAGES = {".sbatch": "bash", ".service": "ini", ".yaml": "yaml"}  # of files that pages include
LINK_ALONE = re.compile(r"^\[(examples/\S+)\]\(\S+\)$", flags=re.MULTILINE)
STYLES_FILE = "styles.css"
# The theme's column has room for about 80 characters of code, and hides the rest of a line.
STYLES = ".md-typeset pre > code { white-space: pre-wrap; overflow-wrap: anywhere; }\n"
GUIDE_STEPS = (
    *("trainer", "own-loop", "plan", "ssh"),
    *("watch-a-run", "manage-a-run", "export", "troubleshooting"),
)
NAVIGATION = {
    "Contents": ("docs/index.md",),
    "Guide": (
        "docs/tutorial/1-your-program.md",
        *(f"docs/how-to/{name}.md" for name in GUIDE_STEPS),
        "docs/explanation/default-method.md",
        f"{REFERENCE}/what-works.md",
        f"{REFERENCE}/api.md",
    ),
    "How to": ("docs/tutorial/*.md", "docs/how-to/*.md"),
    "Explanation": ("docs/explanation/*.md", "ARCHITECTURE.md"),
    "Methods": (f"{METHOD_PAGES}/*.md",),
    "Reference": (f"{REFERENCE}/*.md", "docs/glossary.md"),
    "Results": ("docs/performance.md", "benchmarks/*.md", "docs/papers/*.md"),
    "Project": ("CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"),
}


def build() -> None:
    """Build the site. Raises `CalledProcessError` for a link that leads nowhere."""
    folder = ROOT / "build" / "docs"
    pages = folder / "pages"
    shutil.rmtree(folder, ignore_errors=True)
    texts = ("*.md", "docs/**/*.md", "benchmarks/*.md")
    for pattern in (*texts, "docs/**/*.svg", "docs/**/*.png", "examples/*.py"):
        for source in ROOT.glob(pattern):
            copy = pages / source.relative_to(ROOT)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, copy)
    for page in pages.rglob("*.md"):
        page.write_text(with_examples(page.read_text(encoding="utf-8")), encoding="utf-8")
    for name, text in reference().items():
        (pages / name).parent.mkdir(parents=True, exist_ok=True)
        (pages / name).write_text(text, encoding="utf-8")
    (pages / STYLES_FILE).write_text(STYLES, encoding="utf-8")
    settings = tomli_w.dumps(configuration(pages))
    (folder / "zensical.toml").write_text(settings, encoding="utf-8")
    subprocess.run([sys.executable, "-m", "zensical", "build", "--strict"], cwd=folder, check=True)


def with_examples(page: str) -> str:
    """Return a page with the text of each example whose link stands alone on a line."""

    def included(link: re.Match[str]) -> str:
        file = ROOT / link[1]
        language = LANGUAGES.get(file.suffix, file.suffix.lstrip("."))
        return fenced(file.read_text(encoding="utf-8"), f'{language} title="{link[1]}"')

    return LINK_ALONE.sub(included, page)


def configuration(pages: Path) -> dict[str, Any]:
    """Return the settings of the site's builder, with every page in the navigation."""
    titles: dict[str, str] = {}  # by page: the first section that has it
    for title, patterns in NAVIGATION.items():
        for pattern in patterns:
            for path in sorted(pages.glob(pattern), key=lambda path: (path.stem != "index", path)):
                titles.setdefault(path.relative_to(pages).as_posix(), title)
    found = {title: [page for page in titles if titles[page] == title] for title in NAVIGATION}
    python = {
        "paths": [str(ROOT / "src")],
        "options": {
            "docstring_style": "google",
            "heading_level": 3,
            "merge_init_into_class": True,
            "show_source": False,
            "show_root_heading": True,
            "show_root_full_path": False,
        },
    }
    features = ["content.code.copy", "navigation.footer", "navigation.tabs", "navigation.top"]
    project = {
        "site_name": "Gossamer",
        "site_description": gm.__doc__.partition("\n")[0] if gm.__doc__ else "",
        "docs_dir": "pages",
        "site_dir": "site",
        "extra_css": [STYLES_FILE],
        "nav": [{"Home": "README.md"}, *({title: names} for title, names in found.items())],
        "theme": {
            "font": False,  # the reader's own: no request to a server of fonts
            "features": features,
            "palette": [
                {
                    "media": f"(prefers-color-scheme: {scheme})",
                    "scheme": name,
                    "toggle": {"icon": f"lucide/{icon}", "name": f"Use {other} colours"},
                }
                for scheme, name, icon, other in (
                    ("light", "default", "sun", "dark"),
                    ("dark", "slate", "moon", "light"),
                )
            ],
        },
        "plugins": {"search": {}, "mkdocstrings": {"handlers": {"python": python}}},
    }
    return {"project": project}


def reference() -> dict[str, str]:
    """Return {path: text} of the pages that are made from the package."""
    command = [sys.executable, "-m", "typer", "gossamer.cli", "utils", "docs", "--name", "gossamer"]
    command_line = subprocess.run(
        [*command, "--title", "Command line"], check=True, capture_output=True, text=True
    )
    recipe = ["# Recipe\n", fenced(printed("recipe", "--reference"), "toml")]
    pages = {
        f"{REFERENCE}/command-line.md": [command_line.stdout],
        f"{REFERENCE}/events.md": events_page(),
        f"{REFERENCE}/python.md": python_page(),
        f"{REFERENCE}/recipe.md": recipe,
        f"{METHOD_PAGES}/index.md": methods_page(),
        **{f"{METHOD_PAGES}/{name}.md": method_page(name) for name in METHODS},
    }
    return {path: "\n".join(lines) + "\n" for path, lines in pages.items()}


def printed(*arguments: str) -> str:
    """Return what a command of `gossamer` prints."""
    with contextlib.redirect_stdout(io.StringIO()) as output:
        if run(arguments) != 0:
            raise RuntimeError(f"gossamer {' '.join(arguments)} has failed")
    return output.getvalue()


def python_page() -> Iterator[str]:
    """Yield the page of all public names; methods have pages of their own."""
    groups: dict[str, list[str]] = {"Functions": [], "Settings": [], "Classes": [], "Errors": []}
    methods = []
    bases = (gm.Method, gm.OuterMethod)  # for users to subclass: they have no method page
    for name in sorted(set(gm.__all__) - {"__version__"}):
        value = getattr(gm, name)
        if not isinstance(value, type):
            groups["Functions"].append(f"gossamer.{name}")
        elif issubclass(value, Exception):
            groups["Errors"].append(f"gossamer.{name}")
        elif issubclass(value, gm.Method) and value not in bases:
            methods.append((f"`gm.{name}`", f"[`{value.name}`](methods/{value.name}.md)"))
        else:
            kind = "Settings" if issubclass(value, Settings) and value not in bases else "Classes"
            groups[kind].append(f"gossamer.{name}")
    inherited = "\n    options:\n      inherited_members: true"
    groups["Classes"].append(f"gossamer.program.run.Run{inherited}")
    yield "# Python\n\nPrograms write `import gossamer as gm`, then `gm.simulate`, for example.\n"
    for title, names in groups.items():
        yield f"## {title}\n"
        if title == "Settings":
            yield "Each has the keys of a section of the [recipe](recipe.md).\n"
        options = "\n    options:\n      members: false" if title in {"Settings", "Errors"} else ""
        yield from (f"::: {name}{options}\n" for name in names)
    yield "## Adapters\n\nSee [write an adapter](../how-to/write-an-adapter.md).\n"
    for name in ("run.TrainerRun", "data.TrainerData", "run.TrainerSchedule"):
        yield f"::: gossamer.program.trainer_{name}\n"
    yield "## Methods\n"
    yield from table(("class", "settings and explanation"), methods)


def events_page() -> Iterator[str]:
    """Yield the page of the kinds of events, and of the summary."""
    yield f"# Events\n\n{prose(inspect.getdoc(events) or '')}\n"
    titles: dict[type, str] = {events.Carried: "In files", events.Summary: "Summary"}
    for declared in events.KINDS.values():
        titles[declared] = ", ".join(f"`{k}`" for k, own in events.KINDS.items() if own is declared)
    for declared, title in titles.items():
        yield f"## {title}\n\n{prose(inspect.getdoc(declared) or '')}\n"
        rows = []
        for name, annotation in declared.__annotations__.items():
            text = re.sub(r"NotRequired\[(.*)\]", r"\1, optional", annotation.__forward_arg__)
            rows.append((f"`{name}`", prose(text.replace("|", "or"))))
        yield from table(("field", "type"), rows)
        yield ""


def methods_page() -> Iterator[str]:
    """Yield the list of all methods and presets."""
    yield "# All methods\n"
    known = json.loads(printed("methods", "--json"))
    yield from table(
        ("method", "what it does"),
        (
            (f"[`{name}`]({name}.md)", prose(about["summary"]))
            for name, about in known["methods"].items()
        ),
    )
    yield "\n## Presets\n\nA preset is a method with some settings, under a name of its own.\n"
    yield from table(
        ("preset", "method", "settings"),
        (
            (f"`{name}`", f"[`{base}`]({base}.md)", f"`{json.dumps(settings)}`")
            for name, (base, settings) in PRESETS.items()
        ),
    )


def method_page(name: str) -> Iterator[str]:
    """Yield the page of a method, from what `gossamer methods NAME` prints."""
    about = json.loads(printed("methods", name, "--json"))
    title, _, rest = about["explanation"].partition("\n\n")
    yield f"# {name}\n\n{prose(title)}\n"
    for label, text in SECTION.findall(rest):
        yield f"## {label}\n"
        for paragraph in textwrap.dedent(" " * len(INDENT) + text).rstrip().split("\n\n"):
            is_aligned = label in {"Update", "Cost"} or re.search(r"\S {2,}\S|\n ", paragraph)
            yield fenced(paragraph, "text") if is_aligned else prose(" ".join(paragraph.split()))
            yield ""
    yield "## Settings\n"
    yield from table(
        ("setting", "default", "meaning"),
        (
            (
                f"`{field['name']}`",
                "" if field["default"] is None else f"`{json.dumps(field['default'])}`",
                prose(field["meaning"]),
            )
            for field in about["hyperparameters"]
        ),
    )


def prose(text: str) -> str:
    """Return plain text as Markdown, in which only code in backquotes and papers are marked up."""
    parts = text.split("`")
    parts[::2] = [re.sub(r"([\\*_<>|\[\]])", r"\\\1", part) for part in parts[::2]]
    text = "`".join(parts)
    return re.sub(r"arXiv:(\d+\.\d+)(v\d+)?", r"[\g<0>](https://arxiv.org/abs/\1)", text)


def fenced(text: str, language: str) -> str:
    """Return text that is shown as it stands."""
    return f"```{language}\n{text.rstrip()}\n```"


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> Iterator[str]:
    """Yield the lines of a table."""
    yield from (f"| {' | '.join(cells)} |" for cells in (headings, ["---"] * len(headings), *rows))


if __name__ == "__main__":
    build()
