"""A follower for asyncio. A crash before the position is saved repeats one message."""

import asyncio
import json
from pathlib import Path

from broker_ext.client import AsyncFollower

FILE = Path("position.json")


def load():
    return json.loads(FILE.read_text()) if FILE.exists() else None


def save(position):
    FILE.with_suffix(".new").write_text(json.dumps(position))
    FILE.with_suffix(".new").replace(FILE)


async def main():
    async with AsyncFollower("sensors/#", "127.0.0.1", 1883, position=load()) as messages:
        save(messages.position)
        async for message in messages:
            print(message.topic, message.payload.decode(errors="replace"), flush=True)
            save(message.position)


if __name__ == "__main__":
    asyncio.run(main())
