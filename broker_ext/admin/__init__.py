"""The admin API, the dashboard, health checks and Prometheus metrics of a running broker."""
