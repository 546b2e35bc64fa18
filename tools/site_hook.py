"""A MkDocs hook that adds linked files from outside ``docs/`` to the site, and the manual as plain text.

Links in the manual are relative paths that work in the repository. Each target outside ``docs/`` becomes a
page below ``repository/``, and the links are rewritten to match. A missing target stays a broken link, which
fails the build.
"""

import posixpath
import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
OUTSIDE = "repository/"
LINK = re.compile(r"^```.*?^```$|(?<=\]\()(?P<target>[^)\s#:]+)(?=[#)])", re.MULTILINE | re.DOTALL)
"""The path of a relative link. Code blocks match too, so that their contents are skipped."""
COMMENT = re.compile(r"^<!--.*?-->$", re.MULTILINE | re.DOTALL)
LANGUAGES = {".acl": "text", ".mjs": "js", ".service": "ini", "": "docker"}


def on_files(files, config):
    """Add a page for each file outside ``docs/`` that links lead to, directly or through other such files."""
    from mkdocs.structure.files import File

    pages = [f"docs/{page.src_uri}" for page in files.documentation_pages()]
    for path in linked_outside(pages):
        files.append(File.generated(config, site_path(path), content=as_page(path)))
    return files


def on_page_markdown(markdown, page, **_):
    """Rewrite a page's links from repository paths to site paths."""
    uri = page.file.src_uri
    source = uri.removeprefix(OUTSIDE) if uri.startswith(OUTSIDE) else f"docs/{uri}"

    def rewrite(link):
        if not link["target"]:
            return link[0]
        return posixpath.relpath(site_path(resolve(source, link["target"])), posixpath.dirname(uri) or ".")

    markdown = LINK.sub(rewrite, COMMENT.sub("", markdown))
    # GitHub needs `\|` in a table even inside code, where Python-Markdown would show the backslash.
    return re.sub(r"`[^`\n]+`", lambda code: code[0].replace(r"\|", "|"), markdown)


def on_post_build(config):
    """Write each page as Markdown, ``llms.txt`` with links to them, and ``llms-full.txt`` with their text."""
    sys.path.insert(0, str(ROOT / "src"))  # The site's environment does not install the package.
    from flowfabric.util.manual import manual_pages

    site, pages = Path(config["site_dir"]), list(manual_pages().values())
    first, *others = pages
    links = "".join(
        f"\n## {heading}\n\n"
        + "".join(f"- [{page.title}]({page.name}.md)\n" for page in others if ("/" in page.name) == is_nested)
        for heading, is_nested in (("Guides", False), ("Reference", True))
    )
    texts = "".join(f"\n<!-- {page.name}.md -->\n\n{page.text()}\n" for page in others)
    files = {f"{page.name}.md": page.source() for page in pages}
    files |= {"llms.txt": f"{first.text()}\n{links}", "llms-full.txt": f"{first.text()}\n{texts}"}
    for name, text in files.items():
        (site / name).parent.mkdir(exist_ok=True)
        (site / name).write_text(text, encoding="utf-8")


def linked_outside(pages):
    """Return the repository paths of the files outside ``docs/`` that are reachable from these pages."""
    pending, outside = list(pages), set()
    while pending:
        source = pending.pop()
        for target in filter(None, LINK.findall((ROOT / source).read_text(encoding="utf-8"))):
            path = resolve(source, target)
            if not path.startswith("docs/") and path not in outside and (ROOT / path).is_file():
                outside.add(path)
                if path.endswith(".md"):
                    pending.append(path)
    return sorted(outside)


def resolve(source, target):
    return posixpath.normpath(posixpath.join(posixpath.dirname(source), target))


def site_path(path):
    if path.startswith("docs/"):
        return path.removeprefix("docs/")
    return f"{OUTSIDE}{path.removesuffix('.md')}.md"


def as_page(path):
    """Return a Markdown file unchanged, and any other file as a page with one code block."""
    file = ROOT / path
    text = file.read_text(encoding="utf-8")
    if file.suffix == ".md":
        return text
    return f"# `{path}`\n\n```{LANGUAGES.get(file.suffix, file.suffix[1:])}\n{text}```\n"
