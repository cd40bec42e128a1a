"""The clock of all deadlines. It keeps running while the machine is suspended."""

import sys
import time

if sys.platform == "linux":

    def now() -> float:
        return time.clock_gettime(time.CLOCK_BOOTTIME)

elif sys.platform == "darwin":

    def now() -> float:
        # Unlike `time.monotonic`, this clock counts sleep on macOS.
        return time.clock_gettime(time.CLOCK_MONOTONIC)

else:

    def now() -> float:
        return time.monotonic()
