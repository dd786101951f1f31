"""How commands on a data directory report errors."""

import os

import pytest

from broker_ext.cli.maintenance import as_one_line


def test_a_closed_pipe_is_not_blamed_on_the_disk():
    """This happens with `

    head`. The error must reach typer, which then exits quietly.
    """
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb", 0) as out, pytest.raises(BrokenPipeError), as_one_line():
        out.write(b"a line of output\n")
