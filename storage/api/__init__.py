"""The contract of the store: what is written, what is read, and what can go wrong.

``storage.api`` has every public name of its modules, except those of ``storage.api.outbox``.
"""

# ruff: noqa: F403
from storage.api.entry import *
from storage.api.losses import *
from storage.api.notices import *
from storage.api.operations import *
from storage.api.outcome import *
from storage.api.records import *
from storage.api.states import *
from storage.api.store import *
