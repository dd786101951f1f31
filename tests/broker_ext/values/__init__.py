"""Tests of times, sizes and the payloads that a program publishes."""
