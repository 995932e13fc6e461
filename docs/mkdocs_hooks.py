"""MkDocs hooks that add the files outside `docs/`, such as `ARCHITECTURE.md` and the logo, to the manual.

Links are written relative to the repository, so that they also work in an editor or on a code host. These hooks
translate them to the site's layout, in which `docs/` is the root.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
OUTSIDE_FILES = (
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "chaos_tests/README.md",
    "peer/web/static/icon.svg",
)

_RELATIVE_LINK = re.compile(r"\[(?P<text>[^\]]*)\]\((?P<path>[\w./-]+)(?P<anchor>#[^)]*)?\)")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the files that are outside `docs/`."""
    for name in OUTSIDE_FILES:
        files.append(File(name, str(ROOT), config.site_dir, config.use_directory_urls))
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Translate a page's relative links. A link to source code becomes text, because the site has no source."""
    source = Path(page.file.abs_src_path).resolve()

    def translate(link: re.Match[str]) -> str:
        target = (source.parent / link["path"]).resolve()
        if not target.exists():
            return link[0]  # MkDocs reports the broken link.
        name = target.relative_to(DOCS if target.is_relative_to(DOCS) else ROOT).as_posix()
        if not target.is_relative_to(DOCS) and name not in OUTSIDE_FILES:
            return link["text"] if name in link["text"] else f"{link['text']} (`{name}`)"
        path = os.path.relpath(name, Path(page.file.src_uri).parent)
        return f"[{link['text']}]({path}{link['anchor'] or ''})"

    return _RELATIVE_LINK.sub(translate, markdown)
