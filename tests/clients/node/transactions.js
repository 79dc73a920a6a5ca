// Commits, aborts and is fenced with kafkajs. transactions.rs has the expected output.

const { Kafka, logLevel } = require("kafkajs");

const topic = "outcomes";
const kafka = new Kafka({ brokers: [process.argv[2]], logLevel: logLevel.NOTHING });

async function connectProducer() {
  const producer = kafka.producer({ transactionalId: "outcomes", maxInFlightRequests: 1 });
  await producer.connect();
  return producer;
}

async function begin(producer, value, offset) {
  const transaction = await producer.transaction();
  await transaction.send({ topic, messages: [{ value }] });
  if (offset) {
    const topics = [{ topic, partitions: [{ partition: 0, offset }] }];
    await transaction.sendOffsets({ consumerGroupId: "outcomes", topics });
  }
  return transaction;
}

async function main() {
  const first = await connectProducer();
  await (await begin(first, "committed", "1")).commit();
  await (await begin(first, "aborted", "2")).abort();
  const fenced = await begin(first, "fenced", "3");
  const successor = await begin(await connectProducer(), "successor");
  await fenced.commit().catch((error) => console.log("fenced:", error.type));
  await successor.commit();

  const consumer = kafka.consumer({ groupId: "reader" });
  await consumer.connect();
  await consumer.subscribe({ topics: [topic], fromBeginning: true });
  await consumer.run({
    eachMessage: async ({ message }) => {
      console.log(`read: ${message.value}`);
      if (`${message.value}` === "successor") process.exit(0);
    },
  });
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
