"""Messages of `holdfast.v1`, written by generate.py. They are not part of the public API."""
