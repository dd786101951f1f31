"""The pause between attempts, which doubles so that retries do not flood whatever is failing."""


def doubled[Time: (int, float)](pause: Time, shortest: Time, longest: Time) -> Time:
    """Return the pause that follows another pause, or ``shortest`` after no pause."""
    return max(min(2 * pause, longest), shortest)


class Backoff[Time: (int, float)]:
    """A pause that doubles from ``shortest`` to ``longest``, in the unit of those two.

    pause: the current pause.
    """

    __slots__ = ("_longest", "_shortest", "pause")

    def __init__(self, shortest: Time, longest: Time) -> None:
        self._shortest: Time = shortest
        self._longest: Time = longest
        self.pause: Time = shortest

    def take(self) -> Time:
        """Return the current pause, and lengthen the next one."""
        pause = self.pause
        self.lengthen()
        return pause

    def lengthen(self) -> None:
        """Double the pause, up to the longest."""
        self.pause = doubled(self.pause, self._shortest, self._longest)

    def reset(self) -> None:
        """Return to the shortest pause."""
        self.pause = self._shortest
