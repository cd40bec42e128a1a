"""The loggers. No message contains a token or a value."""

import logging

mistakes = logging.getLogger("holdfast")
"""Mistakes in the program, which Python prints even if logging is not configured."""

events = logging.getLogger("holdfast.client")
"""Retries, new connections and losses, which are silent unless logging is configured."""
events.addHandler(logging.NullHandler())
