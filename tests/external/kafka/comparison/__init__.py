"""Runs the same operations against Apache Kafka and Mainstem. See test_comparison.py."""
