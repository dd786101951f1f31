"""A build hook that supplies the package's description, from the README, and the project's URLs.

The release workflow sets REPOSITORY_URL, the repository's address on GitHub, and REPOSITORY_COMMIT.
PyPI cannot resolve relative links, so these links then lead to that commit. Any other build has no
URLs: a relative link becomes plain text, and an image is left out.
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
        address = urljoin(f"{repository}/{view}/{commit}/README.md", target)
        return f"{image}[{text}]({address})"

    return CODE_OR_LINK.sub(replace, readme)


def installing_by_name(readme: str) -> str:
    """Return the README's text for readers on PyPI, who have no clone."""
    text = readme.replace("In a clone of this repository, install", "Install")
    return text.replace("pip install . &&", "pip install amqtt-durable &&")


def project_urls(repository: str, commit: str) -> dict[str, str]:
    """Return the links that PyPI shows beside the description."""
    return {
        "Source": repository,
        "Documentation": f"{repository}/blob/{commit}/README.md#the-manual",
        "Changelog": f"{repository}/blob/{commit}/CHANGELOG.md",
        "Issues": f"{repository}/issues",
    }


class DescriptionHook(MetadataHookInterface):
    """Supplies the fields ``readme`` and ``urls`` of pyproject.toml."""

    def update(self, metadata: dict[str, Any]) -> None:
        repository = os.environ.get("REPOSITORY_URL", "").rstrip("/")
        commit = os.environ.get("REPOSITORY_COMMIT") or "HEAD"
        readme = Path(self.root, "README.md").read_text(encoding="utf-8")
        if repository:
            readme = installing_by_name(readme)
        text = without_relative_links(readme, repository, commit)
        metadata["readme"] = {"content-type": "text/markdown", "text": text}
        metadata["urls"] = project_urls(repository, commit) if repository else {}
