"""Debian's PostgreSQL server, in a directory and on a Unix socket of its own."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psycopg
import pytest

READINGS = Path(__file__).parents[1] / "examples" / "readings.py"


class PostgreSql:
    """One server. address: what a client connects to."""

    def __init__(self, programs: Path, folder: Path) -> None:
        self.address = f"postgresql://tester@/postgres?host={folder}"
        self._programs = programs
        self._folder = folder
        self._user = "postgres" if os.geteuid() == 0 else None  # the server refuses root
        if self._user is not None:
            shutil.chown(folder, self._user)
        self._run("initdb", "--username=tester", "--auth=trust", "--no-sync", "--encoding=UTF8")

    def start(self) -> None:
        options = f"-k {self._folder} -c listen_addresses=''"
        self._run("pg_ctl", "start", "--wait", "--log=log", f"--options={options}")

    def crash(self) -> None:
        self._run("pg_ctl", "stop", "--wait", "--mode=immediate")

    @contextmanager
    def outage(self) -> Iterator[None]:
        self.crash()
        try:
            yield
        finally:
            self.start()

    def rows(self, query: str) -> list[Any]:
        """Return the result of a query, which is empty while its table is missing."""
        with psycopg.connect(self.address) as db, suppress(psycopg.errors.UndefinedTable):
            cursor = db.execute(query)
            return cursor.fetchall() if cursor.description else []
        return []

    def _run(self, program: str, *arguments: str) -> None:
        command = [str(self._programs / program), *arguments, "--pgdata=data"]
        subprocess.run(
            command, cwd=self._folder, user=self._user, check=True, stdout=subprocess.DEVNULL
        )


@contextmanager
def postgresql() -> Iterator[PostgreSql]:
    """Run a server while the block lasts. Skips the test if there is none."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    if not found:
        pytest.skip("PostgreSQL is not installed")
    with tempfile.TemporaryDirectory() as folder:  # pytest's own is closed to other users
        server = PostgreSql(found[-1].parent, Path(folder))
        server.start()
        try:
            yield server
        finally:
            server.crash()
