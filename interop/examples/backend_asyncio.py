"""A follower for asyncio. A crash before the position is saved repeats one message.

A copy for other topics needs its own FILE, because followers that share a position skip messages.
To change FILTER and keep the position, change the filter in FILE too.
"""

import asyncio
import json
from pathlib import Path

from broker_ext.client import AsyncFollower

FILE, FILTER = Path("position.json"), "sensors/#"


def load():
    if not FILE.exists():
        return None
    generation, offset, *filters = json.loads(FILE.read_text())
    if filters and filters != [FILTER]:
        raise ValueError(f"{FILE} belongs to the follower of {filters[0]}")
    return generation, offset


def save(position):
    new = Path(f"{FILE}.new")
    new.write_text(json.dumps([*position, FILTER]))
    new.replace(FILE)


async def main():
    async with AsyncFollower(FILTER, "127.0.0.1", 1883, position=load()) as messages:
        save(messages.position)
        async for message in messages:
            print(message.topic, message.payload.decode(errors="replace"), flush=True)
            save(message.position)


if __name__ == "__main__":
    asyncio.run(main())
