// Runs the tasks of security/program.rs with kafkajs.

const { readFileSync } = require("node:fs");
const { createInterface } = require("node:readline");
const { Kafka, KafkaJSError, logLevel } = require("kafkajs");

const VALUE = "0123456789".repeat(1000);
const TIMEOUT_MS = 60_000;
const read = (name) => readFileSync(`${process.argv[2]}/${name}`, "utf8");

function connect({ bootstrap, mechanism, user, password, clientId }) {
  const config = {
    brokers: bootstrap.split(","),
    clientId,
    ssl: { ca: read("ca.pem") },
    // The default of one second is too short for a TLS handshake on a busy machine.
    connectionTimeout: TIMEOUT_MS,
    logLevel: logLevel.NOTHING,
  };
  if (mechanism === "CERTIFICATE") {
    Object.assign(config.ssl, { cert: read(`${user}.pem`), key: read(`${user}.key`) });
  } else {
    const oauthBearerProvider = async () => ({ value: read(`${user}.jwt`) });
    config.sasl = { mechanism, username: user, password, oauthBearerProvider };
  }
  return new Kafka(config);
}

async function produce(producer, { topic, count }) {
  const offsets = [];
  while (offsets.length < count) {
    const [acknowledged] = await producer.send({ topic, messages: [{ value: VALUE }] });
    offsets.push(acknowledged.baseOffset);
  }
  return offsets;
}

async function consume(consumer, { topic, count }) {
  await consumer.subscribe({ topics: [topic], fromBeginning: true });
  const offsets = [];
  return new Promise((resolve, reject) => {
    const eachMessage = async ({ message }) => {
      offsets.push(`${message.value}` === VALUE ? message.offset : "another value");
      if (offsets.length >= count) resolve(offsets);
    };
    consumer.on(consumer.events.CRASH, ({ payload }) => reject(payload.error));
    consumer.run({ eachMessage }).catch(reject);
  });
}

async function run(line) {
  const [action, bootstrap, mechanism, user, password, topic, groupId, clientId, count] =
    line.split("\t");
  const kafka = connect({ bootstrap, mechanism, user, password, clientId });
  const [client, work] =
    action === "produce"
      ? [kafka.producer(), produce]
      : [kafka.consumer({ groupId, maxWaitTimeInMs: 100 }), consume];
  try {
    await client.connect();
    return `offsets [${(await work(client, { topic, count: Number(count) })).join(", ")}]`;
  } catch (error) {
    if (!(error instanceof KafkaJSError)) throw error;
    return `error: ${error.name}: ${error.message}`;
  } finally {
    await client.disconnect(); // a consumer commits first
  }
}

async function main() {
  for await (const line of createInterface({ input: process.stdin })) {
    const watchdog = setTimeout(() => fail(`not done in time: ${line}`), TIMEOUT_MS);
    console.log(await run(line));
    clearTimeout(watchdog);
  }
  process.exit(0);
}

function fail(error) {
  console.error(error);
  process.exit(1);
}

main().catch(fail);
