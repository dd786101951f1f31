"""Shows what reference counting alone frees. `serve` may run for hours without a collection."""

import gc
from contextlib import contextmanager


@contextmanager
def collector_off():
    """Turn the garbage collector off, so that its youngest generation has all new objects."""
    gc.collect()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def count_new(kind):
    """Count the instances of a class that were made in ``collector_off``, and still exist."""
    return sum(type(one) is kind for one in gc.get_objects(0))


def count_new_buffers(bytes_min):
    """Count the large buffers to which the objects that were made in ``collector_off`` refer."""
    referents = gc.get_referents(*gc.get_objects(0))
    return sum(type(one) in (bytes, bytearray) and len(one) >= bytes_min for one in referents)
