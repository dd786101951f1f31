"""Keys, and a scratch data directory of each kind, for the encryption tests."""

from collections.abc import Iterator
from typing import Final

import pytest

from storage.encryption.keys import Key, Keyring
from storage.maintenance.files import KINDS
from tests.storage.harness import scratch
from tests.storage.maintenance.stores import Files

OLD: Final = Key("2025", bytes(range(32)))
NEW: Final = Key("2026", bytes(range(32, 64)))
OTHER: Final = Key("2025", bytes(range(64, 96)))
"""Another key under the id of the old one."""

BOTH: Final = Keyring([NEW, OLD])


@pytest.fixture(params=KINDS)
def files(request: pytest.FixtureRequest) -> Iterator[Files]:
    """A data directory that is encrypted with the old key."""
    with scratch() as path:
        yield Files(path, request.param, Keyring([OLD]))
