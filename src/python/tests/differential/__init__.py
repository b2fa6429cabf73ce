"""Compares the NATS listener with nats-server. See `docs/internals/testing.md`."""
