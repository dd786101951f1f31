"""Starts all tasks eagerly."""

import asyncio

from amqtt.broker import Broker
from hosting import PASSWORDS, configuration, forever


async def main():
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    await Broker(configuration(plugins=PASSWORDS)).start()
    await forever()


asyncio.run(main())
