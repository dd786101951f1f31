"""The keys of `rekey --json`, with and without a running broker.

`rekey` re-encrypts a store with the current encryption key.
"""

import json

import pytest

from tests.support.processes import run, serving


@pytest.mark.campaign
def test_rekey_reports_whether_it_ran_online_and_the_key_id(tmp_path):
    keys = tmp_path / "keys"
    store = ("--data", str(tmp_path / "data"), "--key-file", str(keys))
    assert run("keygen", str(keys)).code == 0
    with serving(*store, "--bind", "127.0.0.1:0"):
        online = json.loads(run("rekey", *store, "--json").out)
    offline = json.loads(run("rekey", *store, "--json").out)
    assert (online["online"], offline["online"], offline["kind"]) == (True, False, "sqlite")
    assert online["key_id"] == offline["key_id"]
    assert online["key_id"] in keys.read_text()
    assert {"space", "through"} <= online.keys()
    assert {"rows", "written", "unreadable"} <= offline.keys()
