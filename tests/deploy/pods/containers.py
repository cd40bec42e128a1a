"""Containers without an engine: processes with their own network, mounts and root directory.

The test itself runs in private namespaces, so nothing here touches the machine's network. Limits
on memory are shown to a process, in the files of its control group, but are not enforced.
"""

import contextlib
import ipaddress
import json
import re
import select
import shlex
import shutil
import socket
import subprocess
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from support import HOLDFAST, LOGS, REPOSITORY, WORK, Failure, expect, run

SUBNET = ipaddress.ip_network("10.63.0.0/16")
GATEWAY = str(SUBNET[1])
# Only binaries that are not static need these.
LIBRARIES = [Path(name) for name in ("/lib", "/lib64") if Path(name).exists()]


class Image:
    """The settings in deploy/Containerfile."""

    def __init__(self) -> None:
        text = (REPOSITORY / "deploy/Containerfile").read_text().replace("\\\n", " ")
        lines = dict(re.findall(r"^([A-Z]+) (.*)$", text, re.MULTILINE))
        self.entrypoint: list[str] = json.loads(lines["ENTRYPOINT"])
        self.environment = dict(pair.split("=", 1) for pair in shlex.split(lines["ENV"]))
        self.user, self.group = (int(number) for number in lines["USER"].split(":"))


IMAGE = Image()


@dataclass
class Spec:
    """What a container runs. `mounts` maps a path inside to its source and to "ro" or "rw"."""

    name: str
    host_names: list[str]
    command: list[str]
    environment: dict[str, str]
    read_only: bool
    memory_bytes: int | None
    mounts: dict[str, tuple[Path, str]] = field(default_factory=dict)
    user: int = IMAGE.user
    group: int = IMAGE.group
    binary: Path = HOLDFAST


class Network:
    """A bridge that never reuses an address, and the /etc/hosts files of its containers."""

    def __init__(self) -> None:
        self._addresses = (str(address) for address in SUBNET.hosts() if str(address) != GATEWAY)
        # Each pod starts and stops its containers in its own thread.
        self.lock = threading.RLock()
        self.containers: list[Container] = []
        self.service_hosts: dict[str, str] = {}
        run("mount", "-t", "tmpfs", "tmpfs", "/run")
        run("ip", "link", "set", "lo", "up")
        run("ip", "link", "add", "name", "bridge0", "type", "bridge")
        # Otherwise the bridge's hardware address would change as containers come and go.
        run("ip", "link", "set", "bridge0", "address", "02:00:00:00:00:01", "up")
        run("ip", "address", "add", f"{GATEWAY}/{SUBNET.prefixlen}", "dev", "bridge0")

    def attach(self) -> str:
        """Creates a network namespace, and returns its name, which is also its address."""
        address = next(self._addresses)
        run("ip", "netns", "add", address)
        peer = ["peer", "name", "eth0", "netns", address]
        run("ip", "link", "add", "name", f"v{address}", "type", "veth", *peer)
        run("ip", "link", "set", f"v{address}", "master", "bridge0", "up")
        inside = [
            f"address add {address}/{SUBNET.prefixlen} dev eth0",
            "link set eth0 up",
            "link set lo up",
            f"route add default via {GATEWAY}",
        ]
        run("ip", "-netns", address, "-batch", "-", stdin="\n".join(inside) + "\n")
        return address

    def publish_names(self) -> None:
        with self.lock:
            hosts = {"localhost": "127.0.0.1", **self.service_hosts}
            for container in self.containers:
                hosts.update(dict.fromkeys(container.spec.host_names, container.address))
            text = "".join(f"{address} {name}\n" for name, address in hosts.items())
            for container in self.containers:
                draft = container.root / "etc/hosts.new"
                draft.write_text(text)
                draft.replace(container.root / "etc/hosts")


class Container:
    """A running process of the image, at a new IP address."""

    def __init__(self, network: Network, spec: Spec) -> None:
        self.network, self.spec = network, spec
        with network.lock:
            self.address = network.attach()
        self.root = WORK / "roots" / self.address
        self.log = LOGS / f"{spec.name}-{self.address}.log"
        script = self._prepare_root()
        with network.lock:
            network.containers.append(self)
        network.publish_names()
        namespaces = ["nsenter", f"--net=/run/netns/{self.address}", "unshare", "--mount"]
        command = [*namespaces, "sh", "-ec", f'{script}\nexec "$@"', "sh"]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                command + self._confined(spec.command),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def _prepare_root(self) -> str:
        """Fills the root directory, and returns the script that makes the mounts."""
        mounts = {
            "/usr/bin/holdfast": (self.spec.binary, "ro"),
            "/usr/bin/holdfastd": (self.spec.binary.with_name("holdfastd"), "ro"),
            "/proc": (Path("/proc"), "rw"),
            "/dev/null": (Path("/dev/null"), "rw"),
            "/dev/urandom": (Path("/dev/urandom"), "rw"),
            **{str(path): (path, "ro") for path in LIBRARIES},
            **self.spec.mounts,
        }
        (self.root / "etc").mkdir(parents=True)
        if self.spec.memory_bytes:
            groups = self.root / "sys/fs/cgroup"
            (groups / "memory").mkdir(parents=True)
            for name in ("memory.max", "memory/memory.limit_in_bytes"):
                (groups / name).write_text(f"{self.spec.memory_bytes}\n")
        steps = [(self.root, self.root, "ro" if self.spec.read_only else "rw")]
        for path, (source, mode) in mounts.items():
            target = self.root / path.lstrip("/")
            target.parent.mkdir(parents=True, exist_ok=True)
            if source.is_dir():
                target.mkdir()
            else:
                target.touch()
            steps.append((source, target, mode))
        return "\n".join(
            shlex.join(["mount", "--bind", "-o", mode, str(source), str(target)])
            for source, target, mode in steps
        )

    def _confined(self, command: list[str]) -> list[str]:
        environment = IMAGE.environment | self.spec.environment
        variables = [f"{name}={value}" for name, value in environment.items()]
        identity = [f"--setuid={self.spec.user}", f"--setgid={self.spec.group}"]
        unshare = shutil.which("unshare") or "unshare"
        return ["env", "-i", *variables, unshare, f"--root={self.root}", *identity, *command]

    def execute(self, *command: str, stdin: str = "") -> str:
        """Runs a command inside, as `kubectl exec` does."""
        enter = ["nsenter", f"--target={self.process.pid}", "--net", "--mount"]
        return run(*enter, *self._confined(list(command)), stdin=stdin)

    def holdfast(self, *arguments: str, stdin: str = "") -> str:
        return self.execute("/usr/bin/holdfast", *arguments, stdin=stdin).strip()

    def check_running(self) -> None:
        if (code := self.process.poll()) is not None:
            raise RuntimeError(f"{self.spec.name} exited with code {code}:\n{self.log.read_text()}")

    def stop(self, grace_seconds: float) -> None:
        """Sends SIGTERM. The process must then exit in time, and with code 0."""
        self.check_running()
        self.process.terminate()
        try:
            code = self.process.wait(grace_seconds)
        except subprocess.TimeoutExpired as error:
            raise Failure(f"{self.spec.name} did not exit within {grace_seconds} s") from error
        expect(code == 0, f"{self.spec.name} exited with code {code}; see {self.log}")
        self.kill()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        with self.network.lock:
            self.network.containers.remove(self)
        self.network.publish_names()
        run("ip", "netns", "delete", self.address)


def forward(address: tuple[str, int], choose: Callable[[], tuple[str, int] | None]) -> int:
    """Forwards each connection to the address from `choose`, once. Returns the listening port."""
    listener = socket.create_server(address)

    def relay(client: socket.socket) -> None:
        with client, contextlib.suppress(OSError):
            if not (target := choose()):
                return
            with socket.create_connection(target) as server:
                other = {client: server, server: client}
                for end in other:
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                while True:
                    source = select.select(list(other), [], [])[0][0]
                    if not (data := source.recv(65536)):
                        return
                    other[source].sendall(data)

    def accept() -> None:
        while True:
            threading.Thread(target=relay, args=(listener.accept()[0],), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return int(listener.getsockname()[1])
