#!/usr/bin/env python3
"""Checks the links that `mkdocs build --strict` does not. Usage: tests/docs/check_links.py SITE

  - Every link, anchor and image in the built site exists, and every page is in the navigation.
  - Every relative link in the Markdown files outside of docs/ exists.
  - Every source path that a Markdown file names in backticks exists.
  - Every plot that the site has copied from an experiment's report is still the same.
"""
import html.parser
import pathlib
import re
import subprocess
import sys
import urllib.parse

ROOT = pathlib.Path(__file__).resolve().parents[2]


class Page(html.parser.HTMLParser):
    def __init__(self, path):
        super().__init__()
        self.links, self.ids = [], set()
        self.feed(path.read_text())

    def handle_starttag(self, tag, attributes):
        attributes = dict(attributes)
        self.ids.add(attributes.get("id"))
        if link := attributes.get({"a": "href", "img": "src"}.get(tag)):
            self.links.append(link)


def site_errors(site):
    pages = {path.resolve(): Page(path) for path in site.rglob("*.html") if path.name != "404.html"}
    if not pages:
        yield f"{site}: no pages; run `mkdocs build` first"
    for path, page in pages.items():
        if path.parent.name == "cpp":  # Doxygen checks its own references
            continue
        for link in page.links:
            url = urllib.parse.urlparse(link)
            target = (path.parent / urllib.parse.unquote(url.path)).resolve() if url.path else path
            if not url.scheme and not (target.exists() and (not url.fragment or url.fragment in pages[target].ids)):
                yield f"{path}: dead link {link}"
    navigation = (ROOT / "mkdocs.yml").read_text()
    for path in (ROOT / "docs").rglob("*.md"):
        if str(path.relative_to(ROOT / "docs")) not in navigation:
            yield f"{path}: not in the navigation of mkdocs.yml"


def markdown_errors():
    for name in subprocess.check_output(["git", "ls-files", "*.md"], cwd=ROOT, text=True).split():
        text = re.sub(r"(?ms)^```.*?^```", "", (ROOT / name).read_text())
        if not name.startswith("docs/"):
            for link in re.findall(r"\]\((?!\w+:|#)([^)#]+)", text):
                if not ((ROOT / name).parent / link).exists():
                    yield f"{name}: dead link {link}"
        if name != "docs/changelog.md":  # it also names what was removed
            for path in re.findall(r"`((?:kernels|engine|datasets|algorithms|tools|tests|docs)/[\w./*-]+)[` ]", text):
                if not any(ROOT.glob(path.rstrip("/"))):
                    yield f"{name}: there is no {path}"


def stale_figures():
    copies, originals = ROOT / "docs/results/figures", ROOT / "tools/experiments/reports/figures"
    for copy in copies.rglob("*.*"):
        original = originals / copy.relative_to(copies)
        if original.exists() and original.read_bytes() != copy.read_bytes():
            yield f"{copy}: differs from {original}; copy it again, and update the page that shows it"


errors = [*site_errors(pathlib.Path(sys.argv[1])), *markdown_errors(), *stale_figures()]
print(*errors, f"check_links: {len(errors)} errors", sep="\n")
sys.exit(bool(errors))
