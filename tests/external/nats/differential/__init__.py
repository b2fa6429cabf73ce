"""Compares the NATS listener with nats-server. See `tests/README.md`."""
