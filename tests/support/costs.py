"""Measures cost in executed lines of Python, which do not depend on the machine's load."""

import sys
from pathlib import Path
from typing import Final

import broker_ext
import storage
from storage.disk.thread import StoreThread

PRODUCT: Final = tuple(str(Path(package.__file__).parent) for package in (broker_ext, storage))


class Steps:
    """Counts the broker's trace events during a ``with`` block, also in store threads."""

    def __enter__(self):
        self.count = 0
        self._do = do = StoreThread._do

        def traced(thread, job, done):
            before = sys.gettrace()
            sys.settrace(self._call)
            try:
                do(thread, job, done)
            finally:
                sys.settrace(before)

        StoreThread._do = traced
        self._before = sys.gettrace()
        sys.settrace(self._call)
        return self

    def __exit__(self, *_):
        sys.settrace(self._before)
        StoreThread._do = self._do

    def _call(self, frame, *_):
        return self._line if frame.f_code.co_filename.startswith(PRODUCT) else None

    def _line(self, *_):
        self.count += 1
        return self._line
