"""Builds the manual with mdBook, and checks the links of the site. Run it through `make docs`.

The pages are written to be read in the repository, so they are adapted in a temporary directory:

- The table of contents is derived from the links under the headings of docs/README.md.
- A file or directory outside docs/ that a page links to becomes a page under repository/, as do the example programs.
  The site therefore needs no address of the repository.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
INDEX = DOCS / "README.md"
IMAGES = {".png", ".svg"}
LANGUAGES = {".proto": "protobuf", ".py": "python", ".yml": "yaml", ".service": "ini"}
LANGUAGES |= {f".{name}": name for name in ("go", "json", "toml", "yaml")}

# The first two alternatives consume code, so that only the links in prose have a target.
LINK = re.compile(r"^ *```.*?^ *```$|`[^`\n]*`|\]\((?P<target>[^)\s]+)\)", re.MULTILINE | re.DOTALL)


def is_manual(source: Path) -> bool:
    return source.suffix == ".md" and DOCS in source.parents


def staged_path(source: Path) -> Path:
    """Returns the path of a file or directory of the repository within the book."""
    if source.suffix in IMAGES or is_manual(source):
        path = source.relative_to(DOCS) if DOCS in source.parents else "repository" / source.relative_to(ROOT)
        return path.with_name("index.md") if path.name == "README.md" else path
    path = "repository" / source.relative_to(ROOT)
    return path if path.suffix == ".md" else path.with_name(f"{path.name}.md")


def markdown(source: Path) -> str:
    """Returns a page as it is, a directory as a list of links, and any other file as a code block."""
    name = source.relative_to(ROOT)
    if source.is_dir():
        files = sorted(path.name for path in source.iterdir() if path.is_file())
        return f"# {name}\n\n" + "".join(f"- [`{file}`]({source.name}/{file})\n" for file in files)
    text = source.read_text(encoding="utf-8")
    if source.suffix == ".md":
        return text
    return f"# {name}\n\n`````{LANGUAGES.get(source.suffix, 'text')}\n{text.rstrip()}\n`````\n"


def title(source: Path) -> str:
    return markdown(source).partition("\n")[0].removeprefix("# ")


def resolve(source: Path, link: str | None) -> Path | None:
    """Returns the file that a link refers to, unless it is a URL or an anchor on the same page."""
    url = urlsplit(link or "")
    if url.scheme or not url.path:
        return None
    target = (source.parent / unquote(url.path)).resolve()
    if not target.exists() or ROOT not in target.parents:
        sys.exit(f"{source.relative_to(ROOT)}: {link} is not in the repository")
    return target


def stage(source: Path, book: Path, staged: set[Path]) -> None:
    """Writes a file into the book, and then everything that it links to."""
    if source in staged:
        return
    staged.add(source)
    path = book / staged_path(source)
    path.parent.mkdir(parents=True, exist_ok=True)
    if source.suffix in IMAGES:
        shutil.copyfile(source, path)
        return

    def relink(match: re.Match[str]) -> str:
        target = resolve(source, match["target"])
        if not target:
            return match[0]
        stage(target, book, staged)
        _, separator, anchor = match["target"].partition("#")
        return f"]({os.path.relpath(book / staged_path(target), path.parent)}{separator}{anchor})"

    text = markdown(source)
    path.write_text(LINK.sub(relink, text) if source.is_dir() or source.suffix == ".md" else text, encoding="utf-8")


def summary(staged: set[Path]) -> str:
    """Returns mdBook's table of contents. Linked files that docs/README.md does not list come last."""
    lines = [f"[{title(INDEX)}](index.md)"]
    listed = {INDEX}
    for part in markdown(INDEX).split("\n## ")[1:]:
        lines += ["", "# " + part.partition("\n")[0], ""]
        for match in LINK.finditer(part):
            page = resolve(INDEX, match["target"])
            if page and page not in listed and "#" not in match["target"]:
                listed.add(page)
                lines.append(f"- [{title(page)}]({staged_path(page)})")
    if missing := sorted(str(page.relative_to(ROOT)) for page in set(DOCS.glob("*/*.md")) - listed):
        sys.exit(f"docs/README.md does not list {', '.join(missing)}")
    lines.append("- [Linked files](repository/index.md)")
    lines += [
        f"  - [{file.relative_to(ROOT)}]({staged_path(file)})"
        for file in sorted(staged - listed)
        if file.suffix not in IMAGES
    ]
    return "\n".join(lines) + "\n"


class Page(HTMLParser):
    """The anchors and links of an HTML file."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: list[str] = []
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.anchors.update(value for name, value in attrs if name == "id" and value)
        self.links += [value for name, value in attrs if name in {"href", "src"} and value]


def broken_links(site: Path) -> list[str]:
    """Checks the HTML, because mdBook and GitHub can derive different anchors from a heading."""
    pages = {path: Page(path) for path in site.rglob("*.html")}
    broken = []
    for path, page in sorted(pages.items()):
        for url in (urlsplit(link) for link in page.links):
            if url.scheme or url.path.startswith("/"):
                continue
            target = (path.parent / unquote(url.path)).resolve() if url.path else path
            if not target.exists() or (url.fragment and unquote(url.fragment) not in pages[target].anchors):
                broken.append(f"{path.relative_to(site)}: broken link {url.geturl()}")
    return broken


def main() -> None:
    site = Path(sys.argv[1]).resolve()
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        shutil.copytree(DOCS / "site", root, dirs_exist_ok=True)
        staged: set[Path] = set()
        stage(INDEX, root / "src", staged)
        (root / "src/SUMMARY.md").write_text(summary(staged), encoding="utf-8")
        (root / "src/repository/index.md").write_text(
            "# Linked files\n\nThe files of the repository that the manual links to.\n"
        )
        subprocess.run(
            ["mdbook", "build", "--dest-dir", site, root], check=True, env={"MDBOOK_LOG": "warn", **os.environ}
        )
    if broken := broken_links(site):
        sys.exit("\n".join(broken))
    print(site / "index.html")


if __name__ == "__main__":
    main()
