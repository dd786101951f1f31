"""The operating system: its clock, and file operations that survive a power cut."""
