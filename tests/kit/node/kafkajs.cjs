// A client of KafkaJS for tests, with the commands of the franz-go client in ../go.
const { readFileSync } = require("node:fs");
const { Kafka, logLevel } = require("kafkajs");

const [address, command, topic, ...rest] = process.argv.slice(2);
const kafka = new Kafka({ brokers: [address], logLevel: logLevel.NOTHING });

async function produce() {
  const messages = readFileSync(0, "ascii").trim().split("\n").map((line) => {
    const [, key, value, timestamp] = line.split(" ");
    return { key: Buffer.from(key, "hex"), value: Buffer.from(value, "hex"), timestamp, partition: 0 };
  });
  const producer = kafka.producer({ idempotent: true });
  await producer.connect();
  while (messages.length) await producer.send({ topic, messages: messages.splice(0, 100) });
  await producer.disconnect();
}

// KafkaJS consumes only as a member of a group.
async function consume(groupId, count, start) {
  const consumer = kafka.consumer({ groupId, maxWaitTimeInMs: 100 });
  const { promise, resolve, reject } = Promise.withResolvers();
  const lines = [];
  consumer.on(consumer.events.CRASH, ({ payload }) => reject(payload.error));
  if (start !== undefined) {
    consumer.on(consumer.events.GROUP_JOIN, () => consumer.seek({ topic, partition: 0, offset: start }));
  }
  await consumer.connect();
  await consumer.subscribe({ topics: [topic], fromBeginning: true });
  await consumer.run({
    eachMessage: async ({ message: { offset, key, value, timestamp } }) => {
      if (lines.push(`${offset} ${key.toString("hex")} ${value.toString("hex")} ${timestamp}`) === count) resolve();
    },
  });
  await promise;
  await consumer.disconnect();
  console.log(lines.join("\n"));
}

async function time(timestamp) {
  const admin = kafka.admin();
  await admin.connect();
  console.log((await admin.fetchTopicOffsetsByTimestamp(topic, Number(timestamp)))[0].offset);
  await admin.disconnect();
}

const commands = {
  produce,
  consume: (start, stop) => consume(crypto.randomUUID(), stop - start, start),
  group: (group, count) => consume(group, Number(count)),
  time,
};
commands[command](...rest);
