// Prints and commits the next values of the topic "work": reader.js BOOTSTRAP GROUP COUNT.

const { Kafka, logLevel } = require("kafkajs");

const [bootstrap, groupId, count] = process.argv.slice(2);
const kafka = new Kafka({ brokers: bootstrap.split(","), logLevel: logLevel.NOTHING });

async function main() {
  const consumer = kafka.consumer({ groupId, maxWaitTimeInMs: 200 });
  await consumer.connect();
  await consumer.subscribe({ topics: ["work"], fromBeginning: true });
  let left = Number(count);
  await new Promise((resolve, reject) => {
    const eachMessage = async ({ topic, partition, message }) => {
      if (left === 0) return;
      console.log(`${message.value}`);
      await consumer.commitOffsets([{ topic, partition, offset: `${Number(message.offset) + 1}` }]);
      if (--left === 0) resolve();
    };
    consumer.run({ autoCommit: false, eachMessage }).catch(reject);
  });
  await consumer.disconnect();
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
