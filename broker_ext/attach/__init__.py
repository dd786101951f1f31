"""``DurableBroker(attach=True)``: a program in another process. README.md has the design."""
