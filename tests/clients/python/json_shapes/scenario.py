"""Puts every feature to use, and takes a sample of each command and page."""

import json
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import quote

from confluent_kafka.admin import AdminClient, NewTopic

from .applications import Applications
from .nodes import PASSWORD, TIMEOUT_SECONDS, Node
from .samples import Samples


def record_schema(name: str, *fields: dict[str, object]) -> str:
    return json.dumps({"type": "record", "name": name, "fields": fields}, separators=(",", ":"))


ITEM: dict[str, object] = {"name": "item", "type": "Item"}
LOGIN = (
    f"security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\nsasl.password={PASSWORD}\n"
)
FILES = {
    "root.properties": f"{LOGIN}sasl.username=root\n",
    "alice.properties": f"{LOGIN}sasl.username=alice\n",
    "registry.properties": f"basic.auth.user.info=root:{PASSWORD}\n",
    "item.avsc": record_schema("Item", {"name": "id", "type": "int"}),
    "v1.avsc": record_schema("Sale", ITEM),
    "v2.avsc": record_schema("Sale", ITEM, {"name": "count", "type": "int", "default": 1}),
    "misfit.avsc": record_schema("Item", {"name": "id", "type": "boolean"}),
    "enum.proto": 'syntax = "proto3";\nenum B { ONE = 1; }',
    "policy": "[*]\nretention.ms = ..86400000\n",
    "good.properties": "log.dirs=unused\nzookeeper.connect=old\nnum.io.threads=8\nlog.dirs=twice\n"
    "log.flush.interval.messages=1\nlisteners=PLAINTEXT://:9092\n",
    "bad.properties": "num.partitions=many\nnum.partitons=1\n",
}
WIDER_ITEM = quote(record_schema("Item", {"name": "id", "type": "long"}))
REFERENCE = "--reference Item=item:1"

# What a user with few rights sees too.
COMMON_PAGES = """
    /
    /topics?internal=1&usage=1
    /topics/orders
    /topics/orders/settings
    /groups
    /groups/behind
    /cluster
    /cluster/nodes/1
    /cluster/load
    /cluster/clients
    /cluster/transactions
    /cluster/access"""


class Scenario:
    """The fourth node lets one node be removed. `source` is the mirrors' source."""

    def __init__(
        self, home: Path, ports: Iterator[int], samples: Samples, cleanup: ExitStack
    ) -> None:
        self.home = home
        self.samples = samples
        self.cleanup = cleanup
        self.nodes = [Node(home, f"node{number}", ports) for number in range(1, 5)]
        self.first = self.nodes[0]
        self.source = Node(home, "source", ports)
        self.source.settings["authorizer.mode"] = "observe"
        self.store = {"remote.storage.url": f"file://{home}/store"}
        controllers = [f"127.0.0.1:{next(ports)}" for _ in self.nodes]
        for number, node in enumerate(self.nodes, 1):
            node.settings["listeners"] += f",CONTROLLER://{controllers[number - 1]}"
            node.settings |= self.store | {
                "node.id": str(number),
                "broker.rack": f"rack{number}",
                "cluster.seeds": ",".join(controllers[:3]),
                "backup.enable": "true",
                "mirror.sources.dir": str(home / "sources"),
            }
            node.environment["SOURCE"] = f"http://{self.source.registry}"
        for node in [*self.nodes, self.source]:
            cleanup.callback(node.kill)

    def run(self) -> None:
        for stage in [
            self.start,
            self.busy,
            self.previews,
            self.forms,
            self.changes,
            self.outage,
            self.loss,
            self.offline,
            self.restore,
        ]:
            self.samples.stage = stage.__name__
            began = time.monotonic()
            stage()
            print(f"{stage.__name__}: {time.monotonic() - began:.1f} s", flush=True)

    def start(self) -> None:
        for folder in ["store", "sources"]:
            (self.home / folder).mkdir()
        for name, text in FILES.items():
            (self.home / name).write_text(text)
        for mirror in ["standby", "moved"]:
            file = self.home / f"sources/{mirror}.properties"
            file.write_text(f"bootstrap.servers={self.source.address}\n")
        for node in [*self.nodes[:3], self.source]:
            node.spawn()
        for node in [*self.nodes[:3], self.source]:
            self.samples.add("serve", node.wait_until_ready())
            node.wait_for("tidelog user list")
        self.create_topics({"orders": [[1, 2, 3]] * 2, "large": [[1, 2]] * 4, "lone": [[1]]})
        self.source.run(f"""
            echo {PASSWORD} | tidelog user create alice --password-stdin
            tidelog acl add --user alice --consumer --topic standby --group reader
            tidelog schema register item misfit.avsc
            tidelog schema register only-there item.avsc
            for topic in standby moved; do
                seq 1000 | tidelog produce $topic --create
                tidelog group reset of-$topic --create -t $topic --to 2 --yes
            done
            tidelog topic list $ALICE
            tidelog consume moved $ALICE""")
        self.first.run(f"""
            echo {PASSWORD} | tidelog user create alice --password-stdin
            tidelog acl add --user alice --consumer --topic orders --group behind
            tidelog quota set --user alice --client-id shop --produce 1MB
            tidelog quota set --default-user --fetch 100MB
            tidelog topic create ledger sales doomed -p 1 -r 2
            tidelog topic create compacted -p 1 -c cleanup.policy=compact
            tidelog topic create tiered -p 1 -c remote.storage.enable=true \
                -c segment.bytes=65536 -c local.retention.bytes=65536
            tidelog topic create held -p 1 -c retention.ms=1000 -c retention.groups=behind
            tidelog group reset behind --create -t orders -t held -t ledger --to start --yes
            for topic in orders ledger doomed compacted held; do
                seq -f key:%g 20 | tidelog produce $topic -K : -H trace=1
            done
            for part in 1 2 3 4; do seq -f %01000g 100 | tidelog produce tiered; done
            for part in 0 1 2 3; do seq -f %01000g 2000 | tidelog produce large -p $part; done
            tidelog group reset partial --create -t large -p 0 --to start --yes
            tidelog group reset unread --create -t doomed --to start --yes
            tidelog config set log.retention.bytes=1000000000 --node 2 --yes
            tidelog profile set local -b $TIDELOG_BOOTSTRAP_SERVERS \
                --command-config alice.properties --schema-registry $SOURCE""")
        self.applications = Applications(self.nodes[:3])
        self.cleanup.callback(self.applications.stop)
        self.samples.once(
            self.first,
            f"""
            mirror create standby --topics standby --acls --dry-run
            mirror create standby --topics standby --yes
            mirror create moved --topics moved --yes
            schema register item item.avsc
            schema register sales-value v1.avsc {REFERENCE}
            schema register sales-value v2.avsc {REFERENCE}
            schema register gone item.avsc
            schema delete gone --dry-run
            schema delete gone --yes
            schema config item --set FULL
            schema mode item --set READWRITE
            schema config item --reset
            produce sales <(echo '{{"item":{{"id":1}}}}')
            produce sales <(printf '\\0\\0\\0\\0\\11\\377') --value-schema none
            group config share share.auto.offset.reset=earliest
            topic trim doomed --before 18 --force --yes
            backup create""",
        )
        self.nodes[3].start()

    def busy(self) -> None:
        self.first.run("""
            tidelog topic move large -p 0 --to 1,2,4 --throttle 10KB --no-wait --yes
            tidelog topic policy set policy --yes""")
        self.first.wait_for(
            "tidelog consume held $ALICE 2>&1 | grep -i 'may not\\|denied\\|authoriz'"
        )
        self.samples.settled(
            self.source,
            """
            acl preview
            acl why --user alice
            status""",
        )
        self.samples.settled(
            self.first,
            """
            status --stalled-after 1s
            status --admin $ADMIN
            status $ALICE
            top --once
            top --once --by-user
            top --once --partitions
            topic list --internal
            topic list --long
            topic list --long $ALICE
            topic describe orders compacted tiered held standby large
            topic describe orders $ALICE
            topic policy check
            consume orders --max 1
            consume sales --skip-undecodable
            consume sales --value-format hex
            group list
            group list $ALICE
            group describe behind partial unread
            group describe behind $ALICE
            group describe classic
            group describe consumer
            group describe share
            group describe streams waiting
            group config share
            schema list
            schema list --deleted
            schema describe sales-value
            schema get sales-value
            schema get --id 2
            schema check item item.avsc
            schema check item misfit.avsc
            schema check other enum.proto
            schema compare $SOURCE --source-config registry.properties
            schema config
            schema mode
            transaction list --all
            transaction describe open
            user list
            acl list
            acl why
            acl why --user alice --operation read --topic orders
            acl why --user alice --member-of team --operation write --topic orders
            quota list
            profile list
            config get --all
            config get log.retention.bytes
            config get --node 2
            cluster moves
            cluster can-stop 1
            cluster can-stop 1 2
            cluster can-stop --rack rack2
            raft status
            backup list
            backup list --points
            backup verify
            mirror check --duration 1s
            mirror describe
            mirror describe standby
            mirror verify standby
            mirror verify standby --group of-standby
            loss list
            /?range=6h
            /topics
            /topics/tiered
            /topics/standby
            /topics/held
            /topics/absent
            /topics/orders/records?from=start
            /topics/orders/records?search=key
            /topics/orders/records?tail=1
            /topics/ledger/records?uncommitted=1
            /topics/sales/records
            /topics/sales/records/0/0
            /topics/sales/records/0/1
            /topics/sales/records/download?records=0.0_0.1
            /groups/classic
            /groups/consumer
            /groups/share
            /groups/streams
            /groups/waiting
            /groups/unread
            /groups/partial
            /schemas
            /schemas/sales-value
            /schemas/gone"""
            + COMMON_PAGES,
        )
        # Her pages show only the clients that were active just now.
        self.first.run("tidelog topic describe orders $ALICE")
        self.samples.settled(self.first, COMMON_PAGES.replace(" /", " alice@/"))
        self.first.run("tidelog topic policy unset --yes; tidelog cluster moves --cancel --yes")

    def previews(self) -> None:
        self.samples.once(
            self.first,
            """
            topic alter orders -c retention.ms=1h -p 3 --dry-run
            topic alter orders ledger -c retention.ms=1h --dry-run
            topic alter tiered --unset local.retention.bytes --dry-run
            topic alter _schemas -c cleanup.policy=delete --force --dry-run
            topic alter large --replicas 3 --dry-run
            topic move large -p 1 --to 3,4 --dry-run
            topic move large -p 1 --leader 2 --dry-run
            topic trim held --before 5 --force --dry-run
            topic restore tiered --as copy --dry-run
            group reset behind --to end --dry-run
            group reset classic --running --to start --dry-run
            group delete-offsets behind -t ledger --dry-run
            cluster rebalance --dry-run
            cluster remove 3 --dry-run
            config set log.retention.ms=1000 --dry-run
            config unset log.retention.bytes --node 2 --dry-run
            mirror alter standby --exclude other --dry-run
            mirror promote moved --dry-run""",
        )

    def forms(self) -> None:
        self.samples.once(
            self.first,
            f"""
            /new-topic
            /new-topic name=new&replicas=0
            /new-topic name=new&partitions=1&replicas=3&settings=retention.ms%3D1d
            /topics/new/alter
            /topics/new/alter partitions=many
            /topics/new/alter partitions=2&settings=retention.ms%3D1h
            /topics/new/alter partitions=2&settings=retention.ms%3D1h&confirm=1
            /topics/new/produce
            /topics/new/produce headers=bad
            /topics/new/produce key=k&value=v&headers=a%3D1&partition=0
            /topics/sales/produce
            /topics/sales/produce value=bad
            /topics/sales/produce value=plain&value_schema=none
            /topics/held/delete
            /topics/_schemas/delete
            /topics/new/delete name=other
            /topics/new/delete name=new
            /groups/classic/reset
            /groups/classic/reset topic=orders&to=start
            /groups/classic/reset topic=orders&to=start&running=1
            /groups/partial/reset topic=large&to=end
            /groups/partial/reset topic=large&offsets=0.1&confirm=1
            /groups/classic/delete
            /groups/classic/delete confirm=1
            /groups/partial/delete confirm=1
            /new-schema
            /new-schema subject=fresh&type=AVRO&schema=bad
            /new-schema subject=fresh&type=PROTOBUF&schema={quote(FILES["enum.proto"])}
            /schemas/sales-value/new-version
            /schemas/item/new-version subject=item&type=AVRO&schema={quote(FILES["misfit.avsc"])}
            /schemas/item/new-version subject=item&type=AVRO&schema={WIDER_ITEM}
            /schemas/item/new-version subject=item&type=AVRO&schema={WIDER_ITEM}&confirm=1
            alice@/new-topic name=denied""",
        )

    def changes(self) -> None:
        self.samples.once(
            self.first,
            """
            topic alter compacted -c retention.ms=2d -p 2 --yes
            topic move ledger -p 0 --to 1,2,3 --no-wait --yes
            topic restore sales --as restored --yes
            group reset classic --running --to start --yes
            group delete-offsets behind -t ledger --yes
            config set log.retention.ms=86400000 --yes
            mirror promote moved --yes
            mirror copy-back moved --source-config sources/moved.properties --dry-run
            mirror go-back moved --source-config sources/moved.properties --dry-run
            cluster remove 2 --throttle 10KB --no-wait --yes""",
        )
        self.source.run("""
            tidelog topic trim standby --before end --force --yes
            tidelog topic delete standby --yes
            seq 5 | tidelog produce standby --create""")
        self.samples.settled(
            self.first,
            """
            topic describe restored moved
            group describe classic
            mirror describe standby
            mirror describe moved
            cluster moves
            /cluster
            /groups/classic
            /topics/moved""",
        )
        self.samples.once(self.first, "cluster remove 2 --cancel --yes")
        self.first.run("tidelog cluster moves --throttle off; tidelog cluster moves --watch")

    def outage(self) -> None:
        """Stops the only replica that has a topic's records."""
        third, fourth = self.nodes[2:]
        self.create_topics({"fragile": [[3, 4]]})
        self.first.run("tidelog topic alter fragile -c min.insync.replicas=1 --yes")
        fourth.stop()
        self.first.run("""
            seq 10 | tidelog produce fragile
            tidelog group reset behind -t fragile --to 5 --yes""")
        third.stop()
        fourth.start()
        self.first.wait_for("tidelog cluster recover --dry-run | grep fragile")
        self.samples.settled(
            self.first,
            """
            status
            top --once
            topic list --long
            topic describe fragile orders
            group list
            group describe behind
            cluster can-stop 2
            cluster recover --dry-run
            raft status
            /topics/fragile
            /cluster/nodes/3"""
            + COMMON_PAGES,
        )

    def loss(self) -> None:
        third = self.nodes[2]
        self.samples.once(self.first, "cluster recover fragile --yes")
        self.first.run("seq 2 | tidelog produce fragile")
        third.start()
        self.first.wait_for("tidelog wal truncated --data-dir node3 | grep fragile")
        self.samples.settled(
            self.first,
            """
            loss list
            status
            group list
            group describe behind
            wal truncated --data-dir node3
            /groups/behind""",
        )

    def offline(self) -> None:
        self.applications.stop()
        for node in self.nodes:
            node.kill()
        self.source.stop()
        segment = max((self.home / "source/topics").rglob("*.log"), key=size_of)
        damage(segment)
        self.source.start()
        self.source.attempt("tidelog consume moved --timeout 1s")  # which finds the damage
        self.source.stop()
        self.samples.once(
            self.first,
            """
            settings --effective --config good.properties --set log.retention.hours=2
            config check good.properties
            config check bad.properties
            raft status --data-dir node1
            raft log --data-dir node1 --count 5
            raft lead-alone --data-dir node1 --yes
            wal truncated --data-dir node3 --delete --yes
            wal inspect --data-dir node2
            wal inspect --data-dir source
            wal verify --data-dir source
            wal accept-loss --data-dir source --yes
            dev --nodes 1 --port-base 0 --secure --until-eof""",
        )

    def restore(self) -> None:
        """An empty node takes the source's ports, and restores the cluster's backup."""
        empty = self.source
        empty.settings |= self.store | {"log.dirs": str(self.home / "empty")}
        empty.start()
        [prefix] = (self.home / "store").iterdir()
        empty.environment["PREFIX"] = prefix.name
        self.samples.once(empty, "backup restore --from $PREFIX --dry-run")
        for pack in (prefix / "packs").rglob("*"):
            if pack.is_file():
                damage(pack)
        self.samples.once(
            empty,
            """
            backup verify --from $PREFIX
            backup restore --from $PREFIX --skip-damaged --yes""",
        )

    def create_topics(self, replicas: dict[str, list[list[int]]]) -> None:
        admin = AdminClient({"bootstrap.servers": self.first.address, "log_level": 2})
        topics = [NewTopic(name, len(it), replica_assignment=it) for name, it in replicas.items()]
        for created in admin.create_topics(topics).values():
            created.result(TIMEOUT_SECONDS)


def size_of(file: Path) -> int:
    return file.stat().st_size


def damage(file: Path) -> None:
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 0xFF
    file.write_bytes(content)
