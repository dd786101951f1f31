"""The benchmark: what the broker does beside others, in one run.

    python -m interop.bench everyday     CPU, latency and disk writes at ordinary rates
    python -m interop.bench waiting      request and reply, and other clients that wait for answers
    python -m interop.bench fleet        a fleet's shapes beside other brokers, over TCP and TLS
    python -m interop.bench memory       what one more connection takes under load
    python -m interop.bench bulk         peak memory with firmware, pictures and upload bursts
    python -m interop.bench together     all those shapes on one broker, for ten minutes
    python -m interop.bench soak         memory and disk over 20 minutes of a fleet
    python -m interop.bench shards       eight shards beside the unsharded broker, and their costs
    python -m interop.bench [brokers]    one pipelining publisher on every installed broker
    python -m interop.bench.handlers     a handler beside Mosquitto with paho, and `subscribe`
    python -m interop.bench.databases    readings that reach SQLite or PostgreSQL, beside Mosquitto
    python -m interop.bench.payloads     a typed handler beside one that calls `json.loads`
    python -m interop.bench.commands     `send` beside a `Commander`; waiting and finished commands
    python -m interop.bench.remote       a program on another host beside a local one
    python -m interop.bench.replay       the rate and memory of a replay, and new messages meanwhile

Figures of different days or machines say nothing about each other: brokers and repetitions take
turns within one run, and the second table has ratios.
"""
