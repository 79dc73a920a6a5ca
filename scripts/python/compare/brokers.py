"""The brokers of a comparison: how each is started, asked, killed and ended, and its topics."""

import os
import re
import signal
import socket
import struct
import subprocess
import tempfile
import time
import uuid
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

READY_SECONDS_MAX = 60
STOP_SECONDS_MAX = 60
PARTITIONS = 4
# REQUEST_TIMED_OUT, INVALID_REPLICATION_FACTOR and NOT_CONTROLLER, which pass when a cluster has
# formed or has continued after SIGSTOP.
CONTROLLER_CHANGES = [7, 38, 41]
# UNKNOWN_TOPIC_OR_PARTITION and TOPIC_ALREADY_EXISTS: an earlier attempt has succeeded.
ALREADY_APPLIED = [3, 36]

# A short retention, for comparisons whose loads run too long for the disk. Segments keep their
# default size, because Kafka syncs each one that is full.
TOPIC = {"retention.bytes": str(256 << 20)}
RETENTION = {"log.retention.check.interval.ms": "1000", "log.segment.delete.delay.ms": "1000"}

# As Kafka's own scripts start it.
JVM = [
    "-Xmx1G", "-Xms1G", "-server", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35", "-XX:+ExplicitGCInvokesConcurrent",
    "-XX:MaxInlineLevel=15", "-Djava.awt.headless=true",
]


class DoesNotStart(SystemExit):
    """Ends the program and says why, unless somebody goes on without that broker."""


class Broker:
    """Where a broker is, and its process if it is ours; `metrics` is the address of its page."""

    def __init__(self, address, pid=None, start_ms=None, metrics=None):
        self.address, self.pid, self.start_ms, self.metrics = address, pid, start_ms, metrics

    def process(self, file, field):
        text = Path(f"/proc/{self.pid}/{file}").read_text()
        found = re.search(rf"^{field}:\s+(\d+)", text, re.MULTILINE)
        if not found:  # a zombie has no memory
            raise ProcessLookupError(f"the node at {self.address} has exited")
        return int(found[1])

    def mib_without_binary(self) -> float:
        """The resident memory without the unchanged pages of the program's own file."""
        binary, kib, counted = os.readlink(f"/proc/{self.pid}/exe"), 0, "Rss:"
        for line in Path(f"/proc/{self.pid}/smaps").read_text().splitlines():
            words = line.split(maxsplit=5)
            if not words[0].endswith(":"):  # a mapping begins
                counted = "Anonymous:" if words[-1] == binary else "Rss:"
            elif words[0] == counted:
                kib += int(words[1])
        return kib / 1024

    def cpu_seconds(self):
        return cpu_seconds_in(Path(f"/proc/{self.pid}/stat").read_text())

    def compiler_seconds(self) -> float:
        """The processor time of a JVM's compiler threads, without those that have ended."""
        seconds = 0.0
        for file in Path(f"/proc/{self.pid}/task").glob("*/stat"):
            with suppress(OSError):  # the thread has ended
                if "CompilerThre" in (stat := file.read_text()):
                    seconds += cpu_seconds_in(stat)
        return seconds


def cpu_seconds_in(stat: str) -> float:
    fields = stat.rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class Cluster:
    """The nodes of one cluster, and the directory with their data if this script started them."""

    def __init__(self, nodes, replicas, home=None):
        self.nodes, self.replicas, self.home = nodes, replicas, home

    def cpu_seconds(self):
        return sum(node.cpu_seconds() for node in self.nodes if node.pid)

    def compiler_seconds(self) -> float:
        return float(sum(node.compiler_seconds() for node in self.nodes if node.pid))

    def resident_mib(self):
        return sum(node.process("status", "VmRSS") for node in self.nodes) / 1024

    def send(self, number):
        """Sends a signal to the nodes that this script started."""
        for node in self.nodes:
            if node.pid:
                with suppress(ProcessLookupError):
                    os.kill(node.pid, number)


class UsageMeter:
    """Shows whether a cluster is short of processors, and whether its JVMs are warm."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.started = cluster, time.monotonic()
        self.cpu_before, self.compiler_before = cluster.cpu_seconds(), cluster.compiler_seconds()

    def percentages(self) -> dict[str, float]:
        """The processor time in % of one core, and the compilers' part of that time."""
        used = self.cluster.cpu_seconds() - self.cpu_before
        compiling = max(self.cluster.compiler_seconds() - self.compiler_before, 0)
        return {"core_percent": 100 * used / (time.monotonic() - self.started),
                "compiler_percent": 100 * compiling / used if used else 0}


def tidelog(arguments, home, *settings, listener=None):
    """One node that applies retention every second."""
    port, admin = free_port(), free_port()
    settings = [*settings, *(f"{key}={value}" for key, value in RETENTION.items())]
    command = [arguments.tidelog, "serve", "--data-dir", home / "data",
               "--listen", f"127.0.0.1:{port}", "--admin", f"127.0.0.1:{admin}",
               *(["--listen", listener] if listener else []),
               *(f"--set={setting}" for setting in settings)]
    return running("Tidelog", command, port, home / "log", f"http://127.0.0.1:{admin}/metrics")


@contextmanager
def kafka(arguments, home, *more):
    """One node that applies retention every second, from its start on."""
    settings = [f"{key}={value}" for key, value in RETENTION.items()]
    with kafka_cluster(arguments, home, 1, "log.initial.task.delay.ms=1000", *settings,
                       *more) as cluster:
        yield cluster.nodes[0]


@contextmanager
def tidelog_cluster(arguments, home, count, *more, proxy=None):
    """Nodes with the default settings, and with `more`.

    `proxy` gets a node's controller port, and returns the port through which the others reach it.
    """
    ports = free_ports(3 * count)
    reached_at = {port: proxy(port) if proxy else port for port in ports[count:2 * count]}
    seeds = ",".join(f"127.0.0.1:{port}" for port in reached_at.values())
    nodes = {}
    for number in range(count):
        client, controller, admin = ports[number::count]
        listeners, settings = f"PLAINTEXT://127.0.0.1:{client}", [f"node.id={number + 1}", *more]
        if count > 1:
            settings.append(f"advertised.listeners={listeners},"
                            f"CONTROLLER://127.0.0.1:{reached_at[controller]}")
            listeners += f",CONTROLLER://127.0.0.1:{controller}"
            settings.append(f"cluster.seeds={seeds}")
        command = [arguments.tidelog, "serve", "--data-dir", home / f"node{number + 1}",
                   "--admin", f"127.0.0.1:{admin}", f"--set=listeners={listeners}",
                   *(f"--set={setting}" for setting in settings)]
        nodes[client] = (command, home / f"{client}.log")
    with running_together("Tidelog", nodes) as brokers:
        for broker, admin in zip(brokers, ports[2 * count:], strict=True):
            broker.metrics = f"http://127.0.0.1:{admin}/metrics"
        yield Cluster(brokers, count, home)


@contextmanager
def kafka_cluster(arguments, home, count, *more, proxy=None):
    """Nodes that are both broker and controller, with the default settings and with `more`.

    With a `proxy`, as for `tidelog_cluster`, they replicate through a listener of their own.
    """
    ports = free_ports(3 * count)
    reached_at = {port: proxy(port) if proxy else port for port in ports[count:]}
    voters = ",".join(f"{number}@127.0.0.1:{reached_at[port]}"
                      for number, port in enumerate(ports[count:2 * count], 1))
    java, cluster_id = ["java", *JVM, "-cp", f"{arguments.kafka}/*"], str(uuid.uuid4())
    nodes = {}
    for number in range(1, count + 1):
        client, controller, internal = ports[number - 1::count]
        listeners = f"PLAINTEXT://127.0.0.1:{client},CONTROLLER://127.0.0.1:{controller}"
        network = [f"listeners={listeners}"]
        if proxy:
            network = [f"listeners={listeners},INTERNAL://127.0.0.1:{internal}",
                       f"advertised.listeners=PLAINTEXT://127.0.0.1:{client},"
                       f"CONTROLLER://127.0.0.1:{reached_at[controller]},"
                       f"INTERNAL://127.0.0.1:{reached_at[internal]}",
                       "inter.broker.listener.name=INTERNAL",
                       "listener.security.protocol.map="
                       "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,INTERNAL:PLAINTEXT"]
        properties = home / f"server{number}.properties"
        properties.write_text("\n".join([
            "process.roles=broker,controller", f"node.id={number}",
            f"controller.quorum.voters={voters}", "controller.listener.names=CONTROLLER", *network,
            f"log.dirs={home}/node{number}", f"offsets.topic.replication.factor={count}", *more]))
        done = subprocess.run([*java, "kafka.tools.StorageTool", "format", "-t", cluster_id,
                               "-c", properties], capture_output=True, text=True, check=False)
        if done.returncode:
            said = f"{done.stdout}{done.stderr}"[-2000:]
            raise DoesNotStart(f"Apache Kafka does not format its directory:\n{said}")
        nodes[client] = ([*java, "kafka.Kafka", properties], home / f"{client}.log")
    with running_together("Apache Kafka", nodes) as brokers:
        yield Cluster(brokers, count, home)


@contextmanager
def running(name, command, port, log, metrics=None):
    """A broker from its start, which is measured until its first answer, to the block's end."""
    with running_together(name, {port: (command, log)}) as [broker]:
        broker.metrics = metrics
        yield broker


@contextmanager
def running_together(name, nodes):
    """As `running`, several at once: `nodes` has the command and the log of each port."""
    with ExitStack() as stack:
        started, processes = time.monotonic(), {}
        for port, (command, log) in nodes.items():
            with open(log, "wb") as output:
                # Ctrl-C is for this process, which ends the others in turn.
                processes[port] = subprocess.Popen(command, stdout=output, stderr=output,
                                                   start_new_session=True)
            stack.callback(stop, processes[port], STOP_SECONDS_MAX)
        brokers = []
        for port, process in processes.items():
            address, log = f"127.0.0.1:{port}", nodes[port][1]
            wait_until_ready(name, address, process, log)
            start_ms = 1000 * (time.monotonic() - started)
            brokers.append(Broker(address, process.pid, start_ms))
        yield brokers


def wait_until_ready(name, address, process, log):
    deadline = time.monotonic() + READY_SECONDS_MAX
    while not is_ready(address):
        late = time.monotonic() > deadline
        if late or process.poll() is not None:
            why = f"no answer in {READY_SECONDS_MAX} s" if late else "it has ended"
            said = log.read_text(errors="replace")[-2000:]
            raise DoesNotStart(f"{name} does not start: {why}. It said:\n{said}")
        time.sleep(0.002)


def stop(process, seconds=20):
    process.terminate()
    try:
        process.wait(seconds)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


@contextmanager
def killed_and_started_again(broker):
    """`kill -9`, then the same command: the broker that follows, to the block's end."""
    command = Path(f"/proc/{broker.pid}/cmdline").read_text().split("\0")[:-1]
    os.kill(broker.pid, signal.SIGKILL)
    os.waitid(os.P_PID, broker.pid, os.WEXITED | os.WNOWAIT)  # it holds its directory till then
    with tempfile.TemporaryDirectory() as logs:
        port = broker.address.rsplit(":", 1)[1]
        with running("A broker that was killed", command, port, Path(logs, "log")) as again:
            yield again


@contextmanager
def topic_of(broker, settings):
    """A fresh topic for the time of the block."""
    topic = new_topic_name()
    create_topic(broker, topic, settings, PARTITIONS, 1)
    try:
        yield topic
    finally:
        delete_topic(broker, topic)


def new_topic_name():
    return f"compare-{uuid.uuid4().hex[:8]}"


def create_topic(broker, topic, settings, partitions, replicas):
    configs = b"".join(string(key) + string(value) for key, value in settings.items())
    # One topic, nothing assigned by hand.
    body = struct.pack(">i", 1) + string(topic) + struct.pack(">ihi", partitions, replicas, 0)
    body += struct.pack(">i", len(settings)) + configs + struct.pack(">ib", 50_000, 0)
    change_topic(broker, 19, 4, topic, body)
    await_topic(broker, topic)


def delete_topic(broker, topic):
    body = struct.pack(">i", 1) + string(topic) + struct.pack(">i", 50_000)
    change_topic(broker, 20, 3, topic, body)


def change_topic(broker, api_key, version, topic, body):
    """CreateTopics or DeleteTopics, whose responses have the error code at the same place."""
    deadline, done = time.monotonic() + READY_SECONDS_MAX, [0]
    while True:
        response = call(broker.address, api_key, version, body)
        code, = struct.unpack_from(">h", response, 4 + 4 + len(string(topic)))
        if code in done:
            return
        if code not in CONTROLLER_CHANGES or time.monotonic() > deadline:
            raise ConnectionError(f"{broker.address} refuses topic {topic}: error {code}")
        done = [0, *ALREADY_APPLIED]
        time.sleep(0.1)


def await_brokers(cluster):
    """Waits until the first node's metadata lists all nodes."""
    address, deadline = cluster.nodes[0].address, time.monotonic() + READY_SECONDS_MAX
    # After the throttle time, a Metadata response has the number of brokers.
    while struct.unpack_from(">i", call(address, 3, 4, b"\0" * 5), 4)[0] < len(cluster.nodes):
        if time.monotonic() > deadline:
            raise TimeoutError(f"{address} does not list all nodes of its cluster")
        time.sleep(0.05)


def await_topic(broker, topic):
    """Kafka answers that a topic is created a little before Metadata has it."""
    deadline = time.monotonic() + READY_SECONDS_MAX
    while time.monotonic() < deadline:
        answer = call(broker.address, 3, 4, struct.pack(">i", 1) + string(topic) + b"\0")
        code, = struct.unpack_from(">h", answer, answer.index(string(topic)) - 2)
        if not code:
            return
        time.sleep(0.01)
    raise TimeoutError(f"{broker.address} does not know topic {topic}, which it has created")


def is_ready(address):
    """Whether ApiVersions is answered."""
    try:
        call(address, 18, 0)
        return True
    except OSError:
        return False


def call(address, api_key, version, body=b""):
    """One request in Kafka's protocol, without a client id, and the body of its answer."""
    with connect(address) as connection:
        return exchange(connection, api_key, version, body)


def connect(address: str) -> socket.socket:
    host, port = address.rsplit(":", 1)
    return socket.create_connection((host, int(port)), timeout=60)


def exchange(connection: socket.socket, api_key: int, version: int, body: bytes) -> bytes:
    """As `call`, on a connection that stays open."""
    host, port = connection.getpeername()[:2]
    request = struct.pack(">hhih", api_key, version, 0, -1) + body
    connection.sendall(struct.pack(">i", len(request)) + request)
    with connection.makefile("rb") as answers:
        head = answers.read(4)
        if len(head) < 4:
            raise ConnectionError(f"{host}:{port} hangs up instead of an answer")
        return answers.read(*struct.unpack(">i", head))[4:]


def string(text):
    return struct.pack(">h", len(text.encode())) + text.encode()


def free_port():
    return free_ports(1)[0]


def free_ports(count):
    """Different ports, because each stays bound until all are found."""
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.socket()) for _ in range(count)]
        for listener in listeners:
            listener.bind(("127.0.0.1", 0))
        return [listener.getsockname()[1] for listener in listeners]
