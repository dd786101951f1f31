"""A snapshot of a data directory's disk, whose restore leaves no evidence in the directory."""

from pathlib import Path


class Snapshot:
    """The files of a directory, taken while nothing writes to them."""

    def __init__(self, directory):
        self._directory = Path(directory)
        self._files = {path: path.read_bytes() for path in self._paths()}

    def _paths(self):
        return [path for path in self._directory.iterdir() if path.is_file()]

    def roll_back(self):
        """Rewrite the files in place, so that the database keeps its inode."""
        for path in self._paths():
            if not self._files.get(path):  # a marker is empty, but has extended attributes
                path.unlink()
        for path, content in self._files.items():
            path.write_bytes(content)
