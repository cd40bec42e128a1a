"""The load of the Python SDK: reads lines such as "put 1.5", and prints each number of requests."""

import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import holdfast


def main() -> None:
    endpoints, keyspace = sys.argv[1:3]
    threads, keys, value_bytes = map(int, sys.argv[3:])
    db = holdfast.connect(endpoints, keyspace=keyspace)
    value = random.randbytes(value_bytes)

    def loop(operation: str, end: float) -> int:
        count = 0
        while time.monotonic() < end:
            key = f"bench/{random.randrange(keys):014}"
            if operation == "put":
                db.put(key, value)
            elif db.get(key) is None:
                raise KeyError(key)
            count += 1
        return count

    with ThreadPoolExecutor(threads) as pool:
        for line in sys.stdin:
            operation, seconds = line.split()
            end = time.monotonic() + float(seconds)
            print(sum(pool.map(loop, [operation] * threads, [end] * threads)), flush=True)


if __name__ == "__main__":
    main()
