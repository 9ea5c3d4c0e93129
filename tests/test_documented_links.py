"""The pages' links work for a reader of the repository, who lacks the generated reference."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[1]


def prose(page: Path) -> str:
    """Return a page without its blocks of code."""
    return re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub gives to a page's headings."""
    headings = re.findall(r"^#+ (.*)", prose(page), flags=re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def links(page: Path) -> list[str]:
    """Return the relative links of a page."""
    return re.findall(r"\]\(([^\s:)]+)\)", prose(page))


def dead_links(page: Path) -> list[str]:
    """Return the relative links of a page whose file or heading does not exist."""
    dead = []
    for link in links(page):
        name, _, anchor = link.partition("#")
        target = page.parent / name if name else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            dead.append(link)
    return dead


def test_no_link_is_dead() -> None:
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("benchmarks/*.md")]
    assert [(page.name, link) for page in pages for link in dead_links(page)] == []


def test_each_page_is_at_most_two_links_from_the_readme() -> None:
    reached = {ROOT / "README.md"}
    for _ in range(2):
        targets = [page.parent / link.partition("#")[0] for page in reached for link in links(page)]
        reached |= {target.resolve() for target in targets if target.suffix == ".md"}
    assert {page.resolve() for page in ROOT.glob("docs/**/*.md")} - reached == set()


def test_a_dead_link_is_seen(tmp_path: Path) -> None:
    page = tmp_path / "a.md"
    page.write_text("# A `b.c`\n[1](#a-bc) [2](a.md#d) [3](b.md) [4](https://example.org)")
    assert dead_links(page) == ["a.md#d", "b.md"]
