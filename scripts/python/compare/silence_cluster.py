"""Three nodes, each in its own network namespace, on a bridge that can drop a node's packets.

The calling process must be in a network namespace that it has made.
"""

import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

NODES = (1, 2, 3)
# The measured clients' listener, and the measuring program's.
CLIENT_PORT, OWN_PORT = 9092, 9094
PASSWORD = "silence"
BRIDGE = 9


def address(host: int) -> str:
    return f"192.0.2.{host}"


def brokers(port: int, but: int | None = None) -> str:
    return ",".join(f"{address(node)}:{port}" for node in NODES if node != but)


def start(stack: ExitStack, command: list[str], log: Path) -> "subprocess.Popen[bytes]":
    with open(log, "ab") as errors:
        process = subprocess.Popen(["setpriv", "--pdeathsig=KILL", *command],
                                   stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process


def ip(*lines: str, enter: tuple[str, ...] = ()) -> None:
    subprocess.run([*enter, "ip", "-batch", "-"], input="\n".join(lines), text=True, check=True)


def configure(device: str, host: int) -> list[str]:
    """Neighbours are fixed, because a cloud answers ARP for a dead machine too."""
    others = [other for other in (*NODES, BRIDGE) if other != host]
    return ["link set lo up", f"link set {device} address 02:00:00:00:00:0{host} up",
            f"address add {address(host)}/24 dev {device}",
            *(f"neighbour add {address(it)} lladdr 02:00:00:00:00:0{it} dev {device}" for it in others)]


class Cluster:
    def __init__(self, stack: ExitStack, tidelog: str, home: Path, is_secure: bool, hints: bool) -> None:
        self.home, self.certificate = home, home / "node.pem"
        self.silent: int | None = None
        settings = [f"cluster.seeds={brokers(9093)}", "node.memory.bytes=268435456",
                    "offsets.topic.num.partitions=6", "transaction.state.log.num.partitions=6",
                    *([] if hints else ["broker.silence.hints.enable=false"]),
                    *(self.security_settings() if is_secure else [])]
        ip("link add name bridge type bridge", *configure("bridge", BRIDGE))
        for node in NODES:
            log = home / f"node-{node}.log"
            holder = start(stack, ["unshare", "--net", "sh", "-c", "echo; exec cat"], log)
            assert holder.stdout and holder.stdout.readline(), f"no network namespace: see {log}"
            enter = ("nsenter", f"--target={holder.pid}", "--net")
            ip(f"link add name node{node} type veth peer name eth0 netns {holder.pid}",
               f"link set node{node} master bridge up")
            ip(*configure("eth0", node), enter=enter)
            host, protocol = address(node), "SASL_SSL" if is_secure else "OTHER"
            listeners = f"{protocol}://{host}:{CLIENT_PORT},PLAINTEXT://{host}:{OWN_PORT},CONTROLLER://{host}:9093"
            protocols = "OTHER:PLAINTEXT,PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL_SSL:SASL_SSL"
            start(stack, [*enter, tidelog, "serve", f"--node-id={node}", f"--data-dir={home}/{node}",
                          f"--listen={listeners}", f"--set=listener.security.protocol.map={protocols}",
                          *(f"--set={setting}" for setting in settings)], log)
        subprocess.run([tidelog, "status", "--wait", "--timeout=1m", "-b", brokers(OWN_PORT)],
                       stdout=subprocess.DEVNULL, check=True)

    def security_settings(self) -> list[str]:
        key, names = self.home / "key.pem", ",".join(f"IP:{address(node)}" for node in NODES)
        subprocess.run(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=node",
                        "-addext", f"subjectAltName={names}", "-keyout", key, "-out", self.certificate],
                       check=True, capture_output=True)
        return [f"ssl.key.location={key}", f"ssl.certificate.location={self.certificate}",
                f"sasl.scram.initial.users=SCRAM-SHA-512=[name=app,password={PASSWORD}]"]

    def silence(self, node: int, seconds: float) -> float:
        """Drops all packets from and to `node` for a time. Returns when that began."""
        self.silent = node
        ip(f"link set node{node} nomaster")
        began = time.monotonic()
        time.sleep(seconds)
        ip(f"link set node{node} master bridge")
        self.silent = None
        return began
