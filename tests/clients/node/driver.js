// Runs kafkajs producers for the fault enumeration. python/enumeration/drivers.py has the protocol.

const net = require("net");
const readline = require("readline");
const { Kafka, logLevel } = require("kafkajs");

async function serve(socket) {
  const reply = (line) => socket.write(`${line.replaceAll("\n", " ")}\n`);
  let producer, transaction;
  const commands = {
    async producer(address, name, kind, ...pairs) {
      const { requestTimeout, initialRetryTime } = Object.fromEntries(pairs.map((pair) => pair.split("=")));
      const config = { brokers: [address], clientId: name, logLevel: logLevel.NOTHING };
      config.connectionTimeout = 30000; // a busy machine exceeds the default of one second
      if (requestTimeout) config.requestTimeout = Number(requestTimeout);
      if (initialRetryTime) config.retry = { initialRetryTime: Number(initialRetryTime) };
      const transactionalId = kind === "transactional" ? name : undefined;
      const settings = { idempotent: true, maxInFlightRequests: 1, transactionalId };
      producer = new Kafka(config).producer(settings);
      await producer.connect();
    },
    async begin() {
      transaction = await producer.transaction();
    },
    send(topic, partition, value) {
      const messages = [{ partition: Number(partition), value }];
      (transaction ?? producer).send({ topic, messages }).then(
        ([result]) => reply(`acknowledged ${value} ${result?.baseOffset ?? -1}`),
        (error) => reply(`failed ${value} ${error}`),
      );
    },
    offsets(consumerGroupId, topic, offset) {
      const partitions = [0, Number(offset)].map((partition) => ({ partition, offset }));
      return transaction.sendOffsets({ consumerGroupId, topics: [{ topic, partitions }] });
    },
    commit: () => transaction.commit(),
    abort: () => transaction.abort(),
  };
  try {
    for await (const line of readline.createInterface({ input: socket })) {
      const [command, ...words] = line.split(" ");
      try {
        await commands[command](...words);
        reply("ok");
      } catch (error) {
        reply(`abortable ${error}`); // the example in kafkajs's manual aborts after any error
      }
    }
  } finally {
    await producer?.disconnect();
  }
}

const server = net.createServer({ noDelay: true }, (socket) => {
  socket.on("error", console.error);
  serve(socket).catch(console.error);
});
server.listen(0, "127.0.0.1", () => console.log(`${server.address().port}`));
