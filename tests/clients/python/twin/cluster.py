"""Runs Apache Kafka or Tidelog with the same listeners, users and settings."""

import asyncio
import json
import ssl
import subprocess
import uuid
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from harness.cluster import Ports

STOP_SECONDS = 90
PROTOCOLS = {"plain": "PLAINTEXT", "login": "SASL_PLAINTEXT", "tls": "SSL"}
# The counter can't read TLS.
COUNTED = ("plain", "login")
LOGINS = 'org.apache.kafka.common.security.plain.PlainLoginModule required user_app="app" user_guest="guest";'
JAVA = ["java", "-Xmx700m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Dlog4j2.level=WARN"]


class Certificates:
    """An authority, two good certificates for the nodes, and one that lacks their host."""

    def __init__(self, home: Path) -> None:
        self._home, self.authority = home, home / "authority.crt"
        self._issue("authority", "/CN=authority")
        signed = ["-CA", "authority.crt", "-CAkey", "authority.key"]
        signed += ["-addext", "basicConstraints=CA:FALSE", "-addext"]
        for name in ("first", "second"):
            self._issue(name, "/CN=node", *signed, "subjectAltName=IP:127.0.0.1")
        self._issue("misnamed", "/CN=node", *signed, "subjectAltName=DNS:elsewhere.invalid")

    def install(self, name: str, keystore: Path) -> bytes:
        """Replaces a keystore, and returns the certificate as a client receives it."""
        key, certificate = ((self._home / f"{name}.{it}").read_text() for it in ("key", "crt"))
        keystore.with_suffix(".new").write_text(key + certificate)
        keystore.with_suffix(".new").replace(keystore)
        return ssl.PEM_cert_to_DER_cert(certificate)

    def _issue(self, name: str, subject: str, *more: str) -> None:
        command = ["openssl", "req", "-x509", "-nodes", "-newkey", "ec", "-subj", subject]
        command += ["-pkeyopt", "ec_paramgen_curve:P-256"]
        command += ["-keyout", f"{name}.key", "-out", f"{name}.crt", *more]
        subprocess.run(command, cwd=self._home, check=True, capture_output=True)


class Node:
    def __init__(self, number: int, ports: Ports, home: Path) -> None:
        self.number, self.home = number, home / f"node-{number}"
        self.log = self.home.with_suffix(".log")
        names = [*PROTOCOLS, "nodes", "controller", "admin"]
        self.ports = {name: ports.reserve() for name in names}
        self.advertised = self.ports | {name: ports.reserve() for name in COUNTED}
        self.command: list[str | Path] = []
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log, process_group=0)

    async def stop(self) -> None:
        process, self.process = self.process, None
        assert process
        process.terminate()
        try:
            await asyncio.to_thread(process.wait, STOP_SECONDS)
        finally:
            process.kill()

    def kill(self) -> None:
        process, self.process = self.process, None
        if process:
            process.kill()
            process.wait()


class Cluster:
    _counter: asyncio.subprocess.Process

    def __init__(self, home: Path, size: int, tools: Path, binary: Path | None) -> None:
        """Without a binary, the cluster is Apache Kafka."""
        self.name, self.is_kafka = "Tidelog" if binary else "Kafka", not binary
        self._tools, self._binary, self._ports = tools, binary, Ports()
        home = home / self.name.lower()
        home.mkdir()
        self.nodes = [Node(number, self._ports, home) for number in range(1, size + 1)]
        self.certificates, self.keystore = Certificates(home), home / "keystore.pem"
        self.certificates.install("first", self.keystore)
        self._counter_lock = asyncio.Lock()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        routes = [
            f"{it.advertised[name]}:{it.ports[name]}" for it in self.nodes for name in COUNTED
        ]
        self._counter = await asyncio.create_subprocess_exec(
            self._tools / "go/counter",
            *routes,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            process_group=0,  # Ctrl-C is for this process, which ends the others in turn
        )
        try:
            cluster_id = str(uuid.uuid4())
            await asyncio.gather(*(self._configure(node, cluster_id) for node in self.nodes))
            for node in self.nodes:
                node.start()
            yield
        finally:
            for node in self.nodes:
                node.kill()
            self._counter.kill()
            await self._counter.wait()
            self._ports.release()

    def live_nodes(self) -> list[Node]:
        live = [node for node in self.nodes if node.process]
        for node in live:
            assert node.process and node.process.poll() is None, f"{node.log} has exited"
        return live

    def bootstrap(self, listener: str) -> str:
        return ",".join(f"127.0.0.1:{node.advertised[listener]}" for node in self.nodes)

    async def take_request_counts(self, prefix: str) -> Counter[str]:
        async def ask() -> Counter[str]:
            assert self._counter.stdin and self._counter.stdout
            async with self._counter_lock:
                self._counter.stdin.write(f"{prefix}\n".encode())
                return Counter(json.loads(await self._counter.stdout.readline()))

        return await asyncio.shield(ask())  # an unread reply would go to the next caller

    async def _configure(self, node: Node, cluster_id: str) -> None:
        own = self._kafka_settings() if self.is_kafka else self._tidelog_settings(node)
        settings = self._shared_settings(node) | own
        file = node.home.with_suffix(".properties")
        file.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        if self._binary:
            node.command = [self._binary, "serve", "--config", file]
            return
        java: list[str | Path] = [*JAVA, "-cp", f"{self._tools}/kafka-4.4.0/*"]
        node.command = [*java, "kafka.Kafka", file]
        format_ = [*java, "kafka.tools.StorageTool", "format", "-t", cluster_id, "-c", file]
        await asyncio.to_thread(subprocess.run, format_, check=True, stdout=subprocess.DEVNULL)

    def _shared_settings(self, node: Node) -> dict[str, object]:
        size, protocols = len(self.nodes), dict(PROTOCOLS)
        if self.is_kafka:
            protocols["nodes"] = "PLAINTEXT"
        if self.is_kafka or size > 1:
            protocols["controller"] = "PLAINTEXT"

        def listeners(ports: dict[str, int]) -> str:
            return ",".join(f"{name.upper()}://127.0.0.1:{ports[name]}" for name in protocols)

        return {
            "node.id": node.number,
            "log.dirs": node.home,
            "broker.rack": f"zone{node.number}",
            "replica.selector.class": "org.apache.kafka.common.replica.RackAwareReplicaSelector",
            "listeners": listeners(node.ports),
            "advertised.listeners": listeners(node.advertised),
            "listener.security.protocol.map": ",".join(
                f"{name.upper()}:{protocol}" for name, protocol in protocols.items()
            ),
            "sasl.enabled.mechanisms": "PLAIN",
            "listener.name.login.plain.sasl.jaas.config": LOGINS,
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": self.keystore,
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:ANONYMOUS",
            # A client that outlives its scenario must not bring the topic back.
            "auto.create.topics.enable": "false",
            # Leaders change only when a scenario says so.
            "auto.leader.rebalance.enable": "false",
            "group.initial.rebalance.delay.ms": 0,
            "default.replication.factor": size,
            "min.insync.replicas": min(size, 2),
            "offsets.topic.num.partitions": size,
            "offsets.topic.replication.factor": size,
            "transaction.state.log.num.partitions": size,
            "transaction.state.log.replication.factor": size,
            "transaction.state.log.min.isr": min(size, 2),
        }

    def _kafka_settings(self) -> dict[str, object]:
        voters = [f"{it.number}@127.0.0.1:{it.ports['controller']}" for it in self.nodes]
        return {
            "process.roles": "broker,controller",
            "controller.quorum.voters": ",".join(voters),
            "controller.listener.names": "CONTROLLER",
            "inter.broker.listener.name": "NODES",
            "log.cleaner.dedupe.buffer.size": 8 << 20,
            "log.segment.delete.delay.ms": 1000,
            # Otherwise, chance decides whether a transaction survives its timeout.
            "transaction.abort.timed.out.transaction.cleanup.interval.ms": 500,
            # Otherwise, Kafka takes ten minutes to apply changed rights to a pattern.
            "group.consumer.regex.refresh.interval.ms": 10_000,
        }

    def _tidelog_settings(self, node: Node) -> dict[str, object]:
        settings: dict[str, object] = {
            "admin.listener": f"127.0.0.1:{node.ports['admin']}",
            "node.memory.bytes": 2 << 30,
            "wal.file.bytes": 16 << 20,
            "ssl.reload.interval.ms": 1000,
        }
        if len(self.nodes) > 1:
            seeds = [f"127.0.0.1:{it.ports['controller']}" for it in self.nodes]
            settings["cluster.seeds"] = ",".join(seeds)
        return settings
