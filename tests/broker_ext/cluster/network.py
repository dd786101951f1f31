"""Hosts as network namespaces on one bridge, with delay on each cable.

``isolate`` moves the program into network, mount and process namespaces of its own. So no packet
can leave, and the kernel removes all hosts and their processes however the program ends.
"""

import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

PROGRAMS = ("ip", "tc", "unshare", "vde_switch", "wirefilter")
UNSHARE = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
NAMES = ("a.test", "b.test", "c.test")


def is_possible():
    return all(map(shutil.which, PROGRAMS)) and not subprocess.call([*UNSHARE, "true"])


def isolate():
    """Restart this program in new namespaces, unless it already runs in them."""
    if not os.environ.get("IS_ISOLATED"):
        command = [*UNSHARE, sys.executable, *sys.orig_argv[1:]]
        os.execvpe(command[0], command, os.environ | {"IS_ISOLATED": "1"})  # noqa: S606
    assert os.getpid() == 1
    signal.signal(signal.SIGTERM, lambda *_: os._exit(1))  # process 1 would ignore it


def run(*commands):
    for command in commands:
        subprocess.run(command.split(), check=True)


def build(folder, hosts, delay_ms, mbit):
    """Connect the hosts by links with a one-way delay and a bandwidth (0 = unlimited)."""
    addresses = {host.name: _address(host) for host in hosts}
    run(
        "mount -t tmpfs tmpfs /run",
        f"mount --bind {_hosts_file(folder, addresses)} /etc/hosts",
        "ip link set lo up",
        "ip link add lan up type bridge",
        "ip addr add 10.77.0.254/24 dev lan",
    )
    Path("/proc/sys/net/unix/max_dgram_qlen").write_text("1000")  # or cables drop bursts
    for host in hosts:
        name = host.name
        run(
            f"ip netns add {name}",
            f"ip link add v-{name} up type veth peer name eth0 netns {name}",
            f"ip -n {name} addr add {addresses[name]}/24 dev eth0",
            f"ip -n {name} link set eth0 up",
            f"ip -n {name} link set lo up",
        )
        _cable(folder, name, delay_ms)
        if mbit:
            limit = f"root tbf rate {mbit}mbit burst 32kb latency 50ms"
            run(f"tc qdisc add dev v-{name} {limit}", f"tc -n {name} qdisc add dev eth0 {limit}")
        own = _hosts_file(host.folder, addresses | {name: "127.0.1.1"})  # as on Debian
        script = f'mount --bind {own} /etc/hosts && exec "$@"'
        host.prefix = ("ip", "netns", "exec", name, "sh", "-c", script, "sh")


def _address(host):
    return f"10.77.0.{NAMES.index(host.name) + 1}"


def _hosts_file(folder, addresses):
    lines = [f"{address} {name}\n" for name, address in addresses.items()]
    (folder / "hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))
    return folder / "hosts"


def _cable(folder, name, delay_ms):
    """Delay in user space, between two tap devices: not every kernel has netem."""
    run(f"ip link add b-{name} up type bridge", f"ip link set v-{name} master b-{name}")
    if not delay_ms:
        run(
            f"ip link add i-{name} up master b-{name} type veth peer name o-{name}",
            f"ip link set o-{name} up master lan",
        )
        return
    for tap, bridge in ((f"i-{name}", f"b-{name}"), (f"o-{name}", "lan")):
        run(f"ip tuntap add {tap} mode tap", f"ip link set {tap} up master {bridge}")
    hub = Path(f"/run/hub-{name}")
    with (folder / "cables.log").open("ab") as log:
        stays_open, _ = os.pipe()  # both programs end with their input
        streams = {"stdin": stays_open, "stdout": log, "stderr": log}
        subprocess.Popen(["vde_switch", "--hub", "--tap", f"i-{name}", "--sock", hub], **streams)
        while not (hub / "ctl").exists():
            time.sleep(0.05)
        ends = f"{hub}:tap://o-{name}"
        subprocess.Popen(["wirefilter", "-v", ends, "-d", str(delay_ms)], **streams)


def disable_ipv6(host):
    switch = Path("/proc/sys/net/ipv6/conf/all/disable_ipv6")
    if switch.exists():
        subprocess.run([*host.prefix, "sh", "-c", f"echo 1 > {switch}"], check=True)


def sent_bytes():
    """Return the number of bytes that all hosts have sent."""
    rows = (line.split() for line in Path("/proc/net/dev").read_text().splitlines())
    return sum(int(row[1]) for row in rows if row[0].startswith("v-"))


def unplug(host):
    """Silently drop all packets from and to a host."""
    run(f"ip link set v-{host.name} nomaster")


def plug(host):
    run(f"ip link set v-{host.name} master b-{host.name}")


def cut(one, other):
    """Two hosts no longer reach each other. Both still reach the third, and the devices."""
    _blackholes("add", one, other)


def join(one, other):
    _blackholes("del", one, other)


def _blackholes(verb, one, other):
    for here, there in ((one, other), (other, one)):
        run(f"ip -n {here.name} route {verb} blackhole {_address(there)}")
