"""The processes of a sharded broker, and their deployment on one or several hosts."""
