"""Runs clients of librdkafka for the soak. scripts/python/harness/clients.py describes the protocol."""

import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from socketserver import StreamRequestHandler, ThreadingTCPServer

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition

CALL_SECONDS = 60
OVERDUE_SECONDS = 10
POLL_SECONDS = 0.5
POLL_RECORDS_MAX = 500
NONE = "-"
CLIENT = {"log_level": 3, "reconnect.backoff.max.ms": 1000,
          "topic.metadata.refresh.interval.ms": 3000, "metadata.max.age.ms": 900_000}
PRODUCER = {"enable.idempotence": True, "compression.type": "zstd",
            "message.timeout.ms": CALL_SECONDS * 1000}
CONSUMER = {"enable.auto.commit": False, "auto.offset.reset": "earliest", "check.crcs": True,
            "isolation.level": "read_committed", "session.timeout.ms": 15_000}


class Session(StreamRequestHandler):
    """The client of one connection."""

    producer: Producer
    consumer: Consumer

    def handle(self) -> None:
        # The last record of each partition in the last poll.
        self.polled: dict[int, Message] = {}
        self.is_revoked = False
        for line in self.rfile:
            try:
                response = " ".join(["ok", *self.call(line.decode().split())])
            except KafkaException as error:
                response = f"error {error}".replace("\n", " ")
            self.wfile.write(f"{response}\n".encode())

    def call(self, words: list[str]) -> list[str]:
        match words:
            case ["producer", brokers, transactional_id]:
                self.open_producer(brokers, transactional_id)
            case ["consumer", brokers, group, topic, *settings]:
                self.consumer = Consumer(
                    CLIENT | CONSUMER | {"bootstrap.servers": brokers, "group.id": group}
                    | dict(setting.split("=") for setting in settings))
                self.consumer.subscribe([topic], on_revoke=self.on_revoke)
            case ["begin"]:
                self.producer.begin_transaction()
            case ["send", topic, *records]:
                return self.send(topic, records)
            case ["offset", group, topic, partition, offset]:
                self.send_offset(group, TopicPartition(topic, int(partition), int(offset)))
            case ["end", "commit"]:
                self.producer.commit_transaction(CALL_SECONDS)
            case ["end", "abort"]:
                self.producer.abort_transaction(CALL_SECONDS)
            case ["poll"]:
                return self.poll()
            case ["commit"]:
                self.commit()
            case ["close"]:
                self.close()
            case _:
                raise ValueError(f"unknown call: {words}")
        return []

    def open_producer(self, brokers: str, transactional_id: str) -> None:
        settings = CLIENT | PRODUCER | {"bootstrap.servers": brokers}
        if transactional_id == NONE:
            self.producer = Producer(settings)
        else:
            self.producer = Producer(settings | {"transactional.id": transactional_id})
            self.producer.init_transactions(CALL_SECONDS)

    def send(self, topic: str, records: list[str]) -> list[str]:
        results: dict[str, tuple[KafkaError | None, int | None]] = {}
        for record in records:
            def on_delivery(error: KafkaError | None, sent: Message, record: str = record) -> None:
                results[record] = (error, sent.offset())

            partition, key, value = record.split(":")
            self.producer.produce(topic, None if value == NONE else value, key, int(partition),
                                  on_delivery=on_delivery)
        self.producer.flush()
        for error, _ in results.values():
            if error:
                raise KafkaException(error)
        return [str(results[record][1]) for record in records]

    def send_offset(self, group: str, offset: TopicPartition) -> None:
        if not hasattr(self, "consumer"):  # it only names the group
            self.consumer = Consumer({"group.id": group, "log_level": 0})
        # After a coordinator was down, this call may ignore its timeout: librdkafka issue 5456.
        call = ThreadPoolExecutor(1).submit(self.producer.send_offsets_to_transaction, [offset],
                                            self.consumer.consumer_group_metadata(), CALL_SECONDS)
        try:
            call.result(CALL_SECONDS + OVERDUE_SECONDS)
        except TimeoutError:
            raise KafkaException("librdkafka ignores its timeout") from None

    def on_revoke(self, *_: object) -> None:
        self.is_revoked = True

    def poll(self) -> list[str]:
        messages: list[Message] = []
        self.is_revoked = False
        while len(messages) < POLL_RECORDS_MAX:
            message = self.consumer.poll(0 if messages else POLL_SECONDS)
            if self.is_revoked:  # the next assignment delivers these records again
                messages, self.is_revoked = [], False
            if message is None:
                break
            if message.error():
                raise KafkaException(message.error())
            messages.append(message)
        self.polled = {message.partition(): message for message in messages}
        return [f"{each.partition()}:{each.offset()}:{each.key().decode()}:"
                f"{NONE if each.value() is None else each.value().decode()}" for each in messages]

    def commit(self) -> None:
        offsets = [TopicPartition(last.topic(), partition, last.offset() + 1,
                                  leader_epoch=last.leader_epoch())
                   for partition, last in self.polled.items()]
        for result in self.consumer.commit(offsets=offsets, asynchronous=False):
            if result.error:
                raise KafkaException(result.error)

    def close(self) -> None:
        if hasattr(self, "producer"):
            self.producer.purge()
            del self.producer
        if hasattr(self, "consumer"):
            self.consumer.close()


def main() -> None:
    server = ThreadingTCPServer(("127.0.0.1", 0), Session)
    print(server.server_address[1], flush=True)
    threading.Thread(target=server.serve_forever).start()
    sys.stdin.read()
    os._exit(0)  # the clients would wait for nodes that are gone


if __name__ == "__main__":
    main()
