"""The brokers of a comparison: how each is started, asked, killed and ended, and its topics."""

import os
import re
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import time
import uuid
from contextlib import ExitStack, contextmanager
from pathlib import Path

MIB = 1 << 20
READY_SECONDS_MAX = 60
SETTLE_SECONDS_MAX = 60
PARTITIONS = 4

# Alike for all, so that a run of any length fits on the disk. Segments are as large as they come:
# Kafka syncs each one that is full, and is not to pay for more of them than its users do.
TOPIC = {"retention.bytes": str(256 * MIB)}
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
        return int(re.search(rf"^{field}:\s+(\d+)", text, re.MULTILINE)[1])

    def cpu_seconds(self):
        fields = Path(f"/proc/{self.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def tidelog(arguments, home, *settings, listener=None):
    port, admin = free_port(), free_port()
    settings = [*settings, *(f"{key}={value}" for key, value in RETENTION.items())]
    command = [arguments.tidelog, "serve", "--data-dir", home / "data",
               "--listen", f"127.0.0.1:{port}", "--admin", f"127.0.0.1:{admin}",
               *(["--listen", listener] if listener else []),
               *(f"--set={setting}" for setting in settings)]
    return running("Tidelog", command, port, home / "log", f"http://127.0.0.1:{admin}/metrics")


def kafka(arguments, home, *more):
    port, controller = free_port(), free_port()
    settings = {
        "process.roles": "broker,controller",
        "node.id": 1,
        "controller.quorum.voters": f"1@127.0.0.1:{controller}",
        "controller.listener.names": "CONTROLLER",
        "listeners": f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}",
        "log.dirs": home / "data",
        "offsets.topic.replication.factor": 1,
        # Else retention begins half a minute after the start.
        "log.initial.task.delay.ms": 1000,
        **RETENTION,
    }
    properties = home / "server.properties"
    lines = [*(f"{key}={value}" for key, value in settings.items()), *more]
    properties.write_text("\n".join(lines))
    java = ["java", *JVM, "-cp", f"{arguments.kafka}/*"]
    done = subprocess.run([*java, "kafka.tools.StorageTool", "format", "-t", str(uuid.uuid4()),
                           "-c", properties], capture_output=True, text=True, check=False)
    if done.returncode:
        said = f"{done.stdout}{done.stderr}"[-2000:]
        raise DoesNotStart(f"Apache Kafka does not format its directory:\n{said}")
    return running("Apache Kafka", [*java, "kafka.Kafka", properties], port, home / "log")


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
            stack.callback(stop, processes[port])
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


def stop(process):
    process.terminate()
    try:
        process.wait(20)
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
def topic_of(broker, settings, replicas=1):
    """A fresh topic for the time of the block."""
    topic = f"compare-{uuid.uuid4()}"
    configs = b"".join(string(key) + string(value) for key, value in settings.items())
    # One topic, nothing assigned by hand.
    body = struct.pack(">i", 1) + string(topic) + struct.pack(">ihi", PARTITIONS, replicas, 0)
    body += struct.pack(">i", len(settings)) + configs + struct.pack(">ib", 30_000, 0)
    about_topic(broker, 19, 4, topic, body)
    await_topic(broker, topic)
    try:
        yield topic
    finally:
        about_topic(broker, 20, 3, topic, struct.pack(">i", 1) + string(topic) + b"\0\0\x75\x30")


def about_topic(broker, api_key, version, topic, body):
    """CreateTopics or DeleteTopics, whose answers have the error code at the same place."""
    answer = call(broker.address, api_key, version, body)
    code, = struct.unpack_from(">h", answer, 4 + 4 + len(string(topic)))
    if code:
        sys.exit(f"{broker.address} refuses topic {topic}: error {code}")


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
    host, port = address.rsplit(":", 1)
    request = struct.pack(">hhih", api_key, version, 0, -1) + body
    with socket.create_connection((host, int(port)), timeout=60) as connection:
        connection.sendall(struct.pack(">i", len(request)) + request)
        with connection.makefile("rb") as answers:
            head = answers.read(4)
            if len(head) < 4:
                raise ConnectionError(f"{address} hangs up instead of an answer")
            return answers.read(*struct.unpack(">i", head))[4:]


def string(text):
    return struct.pack(">h", len(text.encode())) + text.encode()


def settle(brokers):
    """Waits until what the last load left to write is written, so that the next does not pay."""
    ours = [broker for broker in brokers if broker.pid]
    written, deadline = None, time.monotonic() + SETTLE_SECONDS_MAX
    while time.monotonic() < deadline:
        now = [broker.process("io", "write_bytes") // MIB for broker in ours]
        if now == written:
            break
        written = now
        time.sleep(1.5)  # longer than deleted files stay
    os.sync()


def free_port():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]
