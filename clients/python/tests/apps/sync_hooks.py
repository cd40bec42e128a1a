"""The configuration of gunicorn for sync_app.py."""

import os
import sys

if "gevent" in sys.argv:
    from gevent import monkey

    # With --preload, gunicorn would patch only after the application has been imported.
    monkey.patch_all()


def post_worker_init(_):
    sys.modules["sync_app"].start_worker()


def worker_exit(_, worker):
    if worker.pid == os.getpid():
        sys.modules["sync_app"].stop_worker()
