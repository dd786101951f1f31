"""Maps the paths in a container to those of its host, by the volumes of `docker run`."""

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple, Self

from storage.system.paths import exists

IN_THE_IMAGE: Final = "/mosquitto/"
"""Where Mosquitto's image has its configuration and its data."""
HINT: Final = "If Mosquitto ran in a container, pass each volume as --volume HOST:CONTAINER"


class Volumes(NamedTuple):
    """The volumes of a container.

    mounts: pairs of a path in the container and its path on the host, the deepest mount first.
    """

    mounts: tuple[tuple[Path, Path], ...] = ()

    @classmethod
    def parse(cls, volumes: Iterable[str]) -> Self:
        """Read values of the form HOST:CONTAINER[:OPTIONS]. Raises ValueError."""
        mounts = []
        for volume in volumes:
            host, _, rest = volume.partition(":")
            container = Path(os.path.normpath(rest.partition(":")[0]))
            if not (host and container.is_absolute()):
                raise ValueError(
                    f"--volume {volume}: expected HOST:CONTAINER, such as ./mosquitto:/mosquitto"
                )
            source = Path(host).expanduser().absolute()
            if not exists(source):
                raise ValueError(
                    f"--volume {volume}: {source} does not exist. For a named volume, give the"
                    " Mountpoint that `docker volume inspect` prints"
                )
            mounts.append((container, source))
        return cls(tuple(sorted(mounts, key=lambda mount: -len(mount[0].parts))))

    def on_host(self, path: str) -> Path:
        """Return where a path of the configuration is on this machine.

        A relative path in a container starts from the root, where Mosquitto's image works. Outside
        of all volumes it starts from the working directory, as in Mosquitto.
        """
        inside = _inside(path)
        for container, host in self.mounts:
            if inside.is_relative_to(container):
                return host / inside.relative_to(container)
        return Path(path).absolute()

    def names_in(self, directory: str) -> set[str]:
        """Return the names in a directory of the configuration. Raises OSError.

        Docker makes the directories above a file that is a volume of its own, so neither that file
        nor the directory need be there on the host.
        """
        inside = _inside(directory)
        mounted = {container.name for container, _ in self.mounts if container.parent == inside}
        on_host = self.on_host(directory)
        if mounted and not exists(on_host):
            return mounted
        return mounted | {path.name for path in on_host.iterdir()}


def _inside(path: str) -> Path:
    return Path(os.path.normpath(Path("/", path)))
