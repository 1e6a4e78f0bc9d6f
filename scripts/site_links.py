"""Keeps the links of the book's web site alive. `scripts/site` and `docs/book.toml` start it.

- `preprocess` is a preprocessor for mdBook. The site has no source files, so it replaces each link to one with the
  file's path in the repository.
- `check DIRECTORY` fails if a link, an image or an anchor of the built site does not exist, or if the site lacks a
  page.
"""

import json
import os
import re
import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

DOCS = Path(__file__).resolve().parents[1] / "docs"
RELATIVE_LINK = re.compile(r"\[([^\[\]]+)\]\((\.\./[^)#\s]+)[^)\s]*\)")


def preprocess():
    _context, book = json.load(sys.stdin)
    for chapter in chapters(book["items"]):
        chapter["content"] = without_source_links(chapter["content"], Path("docs", chapter["path"]).parent)
    json.dump(book, sys.stdout)


def chapters(items):
    for item in items:
        if "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def without_source_links(markdown, directory):
    def replace(link):
        text, path = link[1], os.path.normpath(directory / link[2])
        if path.startswith("docs/"):
            return link[0]
        is_file_name = path.endswith(text.strip("`"))
        return f"`{path}`" if is_file_name else f"{text} (`{path}`)"

    return RELATIVE_LINK.sub(replace, markdown)


class Page(HTMLParser):
    """The anchors of an HTML file, and the addresses that it refers to."""

    def __init__(self, path):
        super().__init__()
        self.anchors, self.links = set(), []
        self.feed(path.read_text())

    def handle_starttag(self, tag, attributes):
        for name, value in attributes:
            if name == "id":
                self.anchors.add(value)
            elif name in ("href", "src") and tag != "base":
                self.links.append(value)


def check(site):
    pages = {path: Page(path) for path in site.rglob("*.html")}
    problems = [*unlisted_pages(site), *dead_links(site, pages)]
    if problems:
        sys.exit("\n".join(problems))
    print(f"{len(pages)} pages in {site}; all links and anchors exist")


def unlisted_pages(site):
    for source in DOCS.rglob("*.md"):
        name = source.relative_to(DOCS)
        if name != Path("SUMMARY.md") and not (site / name.with_suffix(".html")).exists():
            yield f"docs/{name} is not in docs/SUMMARY.md"


def dead_links(site, pages):
    for path, page in pages.items():
        for link in page.links:
            url = urlsplit(link)
            if url.scheme:
                continue
            target = (path.parent / unquote(url.path)).resolve() if url.path else path
            if not (target.is_relative_to(site) and target.is_file()):
                yield f"{path.relative_to(site)}: {link} does not exist"
            elif url.fragment and target in pages and unquote(url.fragment) not in pages[target].anchors:
                yield f"{path.relative_to(site)}: {link} has no such anchor"


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["preprocess"]:
            preprocess()
        case ["preprocess", "supports", _renderer]:
            pass
        case ["check", directory]:
            check(Path(directory).resolve())
        case _:
            sys.exit(__doc__)
