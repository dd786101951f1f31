"""A build hook that makes the package's description from the README.

PyPI cannot resolve relative links. They become absolute if the environment has REPOSITORY_URL, the
repository's address on GitHub, and then lead to the commit REPOSITORY_COMMIT. Without an address,
a relative link becomes plain text, and an image is left out.
"""

import os
import re
from pathlib import Path
from typing import Any
from urllib.parse import urljoin, urlsplit

from hatchling.metadata.plugin.interface import MetadataHookInterface

CODE_OR_LINK = re.compile(
    r"```.*?```|`[^`]*`|(?P<image>!?)\[(?P<text>[^\[\]]*)\]\((?P<target>[^)\s]+)\)", re.DOTALL
)


def without_relative_links(readme: str, repository: str, commit: str) -> str:
    """Return the README's text with each relative link replaced. Code stays as it is."""

    def replace(found: re.Match[str]) -> str:
        image, text, target = found.group("image", "text", "target")
        if target is None or urlsplit(target).scheme:
            return found[0]
        if not repository:
            return "" if image else text
        view = "raw" if image else "blob"
        address = urljoin(f"{repository.rstrip('/')}/{view}/{commit}/README.md", target)
        return f"{image}[{text}]({address})"

    return CODE_OR_LINK.sub(replace, readme)


class DescriptionHook(MetadataHookInterface):
    """Supplies the field ``readme`` of pyproject.toml."""

    def update(self, metadata: dict[str, Any]) -> None:
        text = without_relative_links(
            Path(self.root, "README.md").read_text(encoding="utf-8"),
            os.environ.get("REPOSITORY_URL", ""),
            os.environ.get("REPOSITORY_COMMIT") or "HEAD",
        )
        metadata["readme"] = {"content-type": "text/markdown", "text": text}
