"""The program's calls of ``publish(delay=)`` and ``cancel``, each recorded as a ``Timed``."""

from storage.api.errors import StoreFull, StoreUnavailable
from tests.simulation.clients import SECRET
from tests.simulation.facts import Delay, Timed
from tests.simulation.oracle.delayed import OF_VALVE


def _arguments(delay, key):
    """The leading space tells the common rules that no client has published the payload."""
    options = {"qos": delay.qos, "retain": delay.retain, "expiry": delay.expiry_s or None}
    payload = b" %d %s" % (delay.number, SECRET)
    return (delay.topic, payload), options | {"delay": delay.delay_s, "key": key or None}


def call(world, process, broker, key, delay=None, *, wait=True):
    """Let a process delay a message, or else cancel the message of a key."""
    since = world.facts.tick()
    is_open, early_s = True, world.deployment.clock_error_s()

    def note(result):
        nonlocal is_open
        if is_open:
            is_open = False
            world.facts.add(Timed, since, key, delay, result, 0, early_s)

    async def work():
        try:
            if delay is None:
                note("cancelled" if await broker.cancel(key) else "not pending")
            else:
                message, options = _arguments(delay, key)
                await broker.publish(*message, **options, wait=wait)
                note("stored" if wait else "accepted")
        except StoreFull:
            note("full")
        except StoreUnavailable:
            note("unavailable")
        except RuntimeError:
            note("interrupted")

    process.on_death.append(lambda: note("interrupted"))
    process.spawn(work())


def obey(world, message, call_number):
    """Carry out the words "delay:KEY:SECONDS" and "cancel:KEY" in the payload of a message."""
    for word in message.payload.decode().split():
        match word.split(":"):
            case "delay", key, seconds:
                delay = Delay(next(world.serials), OF_VALVE, float(seconds), qos=2)
                answer, options = _arguments(delay, key)
                message.publish(*answer, **options)
            case "cancel", key:
                delay = None
                message.cancel(key)
            case _:
                continue
        early_s = world.deployment.clock_error_s()
        world.facts.add(Timed, world.facts.tick(), key, delay, "", call_number, early_s)
