"""Only "not found" means that a file is missing."""

import errno
import os
from pathlib import Path

import pytest

from broker_ext.access.password_edits import editing
from broker_ext.admin.listener import check_admin_listener
from broker_ext.config.settings import read_settings
from broker_ext.mosquitto.volumes import Volumes
from storage.api.errors import KeysUnusable
from storage.encryption.keys import add_key
from storage.system.paths import exists, is_dir, is_file, matching


@pytest.fixture
def fail(monkeypatch):
    """Make each look at some paths fail, whichever function takes it."""

    def fail(*paths, code=errno.EIO):
        def failing(original):
            def call(path=".", *arguments, **options):
                if str(path) in map(str, paths):
                    raise OSError(code, os.strerror(code), str(path))
                return original(path, *arguments, **options)

            return call

        for name in ("stat", "scandir", "listdir"):
            monkeypatch.setattr(os, name, failing(getattr(os, name)))

    return fail


def test_what_is_there_and_what_is_missing(tmp_path):
    file = tmp_path / "a.db"
    file.touch()
    looks = {
        path: (exists(path), is_dir(path), is_file(path), matching(path, "*.db"))
        for path in (tmp_path, file, tmp_path / "missing", file / "below")
    }
    assert list(looks.values()) == [
        (True, True, False, [file]),
        (True, False, True, []),
        (False, False, False, []),
        (False, False, False, []),
    ]


@pytest.mark.parametrize("look", [exists, is_dir, is_file, lambda path: matching(path, "*")])
def test_another_error_is_raised(tmp_path, fail, look):
    fail(tmp_path)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        look(tmp_path)


def test_an_error_does_not_replace_a_key_file(tmp_path, fail):
    file = tmp_path / "keys"
    add_key(file, "first")
    before = file.read_text()
    fail(file)
    with pytest.raises(KeysUnusable, match=os.strerror(errno.EIO)):
        add_key(file, "second")
    assert file.read_text() == before


def test_an_error_does_not_empty_a_password_file(tmp_path, fail):
    file = tmp_path / "passwd"
    file.write_text("alice:hash\n")
    fail(file)
    with pytest.raises(ValueError, match=os.strerror(errno.EIO)), editing(file):
        pytest.fail("the file was taken for a new one")


def test_a_closed_folder_is_not_called_missing(tmp_path, fail):
    token = tmp_path / "closed" / "admin-token"
    fail(token, token.parent, code=errno.EACCES)
    settings = read_settings({"admin": {"bind": "127.0.0.1:0", "token_file": str(token)}})
    with pytest.raises(ValueError, match="admin-token: Permission denied"):
        check_admin_listener(settings.admin)


@pytest.mark.linux("a volume has no drive letter")
def test_a_closed_volume_is_not_called_missing(fail):
    fail(Path("/closed"), code=errno.EACCES)
    with pytest.raises(PermissionError):
        Volumes.parse(["/closed:/mosquitto"])
