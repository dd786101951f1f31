"""Installs the production page's files in a test's folder."""

import re

from tests.support.certificates import self_signed
from tests.support.manual import blocks
from tests.support.processes import run


def install(folder, users, bind=None):
    """Write ``broker.yaml`` and the files that it names. Returns the passwords by user.

    bind: replaces the listener's address, which only a test host can use as printed.
    """
    text = blocks("production", "yaml")[0]
    for printed, ours in {
        "/etc/amqtt-durable": folder,
        "/var/lib/amqtt-durable": folder / "data",
    }.items():
        assert printed in text
        text = text.replace(printed, str(ours))
    if bind:
        text, count = re.subn(r"bind: .*:8883.*", f"bind: {bind}", text)
        assert count == 1
    (folder / "broker.yaml").write_text(text)
    (folder / "acl").write_text(blocks("acl", "text")[0])
    (folder / "data").mkdir()
    for file, name in zip(self_signed(folder), ("server.crt", "server.key"), strict=True):
        file.rename(folder / name)
    lines = run("passwd", str(folder / "data/passwd"), "--generate", *users).out.split()
    return dict(line.split(":") for line in lines)
