"""Tests of the library for devices and backends."""
