// A user's daily work in the console. `browser.js` says how to run this.

const assert = require("node:assert/strict");
const { readFileSync } = require("node:fs");
const { Kafka, logLevel } = require("kafkajs");
const { follow, home, open, openWindow, run, screenshots, see, submit, texts } = require("./browser");

const MARKUP = `"'></title><img src=x onerror=alert(1)><script>alert(2)</script>`;
const HOSTILE = `${MARKUP}\x1b[2J\0\r\u202e`;
const SHOWN = MARKUP + String.raw`\u{1b}[2J\u{0}\r\u{202e}`;
const INVALID_UTF8 = Buffer.from([0x3c, 0xff, 0xc3, 0x28]);

// A page refreshes within 10 s, and reports a missing response 3 s later.
const OFFLINE_MS = 20000;

let context, page;

const kafka = (clientId) =>
  new Kafka({
    clientId,
    brokers: process.env.TIDELOG_BOOTSTRAP_SERVERS.split(","),
    logLevel: logLevel.NOTHING,
    connectionTimeout: 30000,
    retry: { retries: 20, maxRetryTime: 2000 },
  });

// Checks that the open page fits both widths, and that no user's text has become markup.
async function inspect(name) {
  for (const width of [390, 1280]) {
    await page.setViewportSize({ width, height: 500 });
    const used = await page.evaluate(() => document.documentElement.scrollWidth);
    assert(used <= width, `${name} is ${used} pixels wide`);
    await screenshots(name);
  }
  assert.equal(await page.locator("main img, body script, [onerror]").count(), 0, name);
  assert.doesNotMatch(await page.content(), /[\x1b\0\u202e\ufffd]/, name);
}

async function produce(tab, fields) {
  await open("topics/orders/produce", { tab });
  await submit("Write the record", fields, { tab });
  await see(".box", "The record was written", tab);
}

async function copyValue() {
  await context.grantPermissions(["clipboard-read", "clipboard-write"]);
  await page.bringToFront();
  await page.getByRole("button", { name: "Copy the value" }).click();
  await see("button", "Copied");
  return page.evaluate(() => navigator.clipboard.readText());
}

// Avro's encodings of a long and of a string.
function long(number) {
  const bytes = [];
  let rest = BigInt(number) * 2n;
  for (; rest > 127n; rest >>= 7n) bytes.push(Number(rest & 127n) | 128);
  return Buffer.from([...bytes, Number(rest)]);
}
const string = (text) => Buffer.concat([long(Buffer.byteLength(text)), Buffer.from(text)]);
const framed = (id, ...parts) => Buffer.concat([Buffer.from([0, 0, 0, 0, id]), ...parts]);

const steps = {
  async start() {
    page = await openWindow();
    context = page.context();
  },

  async tour(state) {
    const cluster = ["", "/load", "/nodes/1", "/clients", "/transactions", "/access"].map((tab) => `cluster${tab}`);
    for (const path of ["", "?range=6h", "topics", "groups", ...cluster]) {
      await open(path);
      await inspect(`${state}-${path.replace(/\W/g, "_") || "overview"}`);
      const json = new URL(await page.getByText("This page as JSON").getAttribute("href"), home);
      assert.equal((await (await fetch(json)).json()).error, undefined);
    }
  },

  async createTopic() {
    await open("topics");
    await follow("link", "Create a topic");
    const fields = { name: "orders", partitions: "3", settings: `retention.ms=${MARKUP}` };
    await submit("Create the topic", fields, { status: 400 });
    await see("[role=alert]", "retention.ms");
    await inspect("create-rejected");
    await submit("Create the topic", { settings: "retention.ms=1d" });
    assert.equal(await page.locator("#partitions tbody tr").count(), 3);
    await see(".figures div", "Retention1 day");
    await inspect("empty-topic");
    await follow("link", "Records");
    await see(".empty", "No record here");
    await inspect("empty-records");
    await follow("link", "Produce");
    await inspect("produce");
  },

  async produceAndSearch() {
    const value = String.raw`{"item":"anchor\u0021","count":2}`;
    await produce(page, { key: "customer-7", value, headers: "trace=4bf9", partition: "0" });
    assert.deepEqual(await texts(".value"), ['{\n  "item": "anchor!",\n  "count": 2\n}']);
    assert.equal(await copyValue(), value);
    await inspect("record");
    await produce(page, { value: "another record", partition: "1" });
    await follow("link", "Records");
    for (const search of ["customer-7", "trace", "4bf9", "anchor"]) {
      await submit("Show", { search });
      await see("h2 .idle", "1 matching record");
      assert.deepEqual([await texts(".key"), await texts("dl mark")], [["customer-7"], [search]]);
    }
    await inspect("search");
  },

  async tail() {
    await submit("Live tail", { search: "" });
    await inspect("empty-tail");
    const other = await context.newPage();
    for (const partition of ["0", "1", "2"]) {
      await produce(other, { value: `live ${partition}`, partition });
      await see("summary", `live ${partition}`);
      if (partition === "0") await page.locator("summary").click();
    }
    // The updates have left the record open.
    await see(".value", "live 0");
    assert.deepEqual(await texts(".value"), ["live 2", "live 1", "live 0"]);
    await inspect("tail");
    await page.getByRole("button", { name: "Stop" }).press("Enter");
    await see("h2 .idle", "Stopped");
    await produce(other, { value: "while stopped", partition: "0" });
    await other.close();
    await follow("link", "Continue");
    await see("summary", "while stopped");
    await open("topics/load/records?tail=1");
    await page.locator(".record").nth(49).waitFor();
  },

  async resetGroup() {
    await open("groups");
    await follow("link", "billing");
    await inspect("empty-group");
    await follow("link", "Reset offsets");
    await submit("Preview", { to: "start" });
    const effects = ["3 records", "2 records", "1 record"].map((it) => `${it} read again`);
    assert.deepEqual(await texts("td:last-child"), effects);
    assert.equal((await (await fetch(`${home}groups/billing?format=json`)).json()).lag, 0);
    await inspect("reset");
    await follow("button", "Reset the offsets");
    await see(".figures div", /^Lag6$/);
  },

  async decode() {
    const [at, labels] = ["2026-12-22T12:00:00Z", { [MARKUP]: MARKUP, name: "Müller" }];
    const status = (id) => (id === 7 ? "paid" : "unpaid");
    const entries = [long(2), ...Object.entries(labels).flat().map(string), long(0)];
    const avro = (id) => framed(1, long(id), string(status(id)), long(Date.parse(at)), ...entries);
    const messages = [...Array(20).keys()].map((id) => ({ key: `payment-${id}`, value: avro(id) }));
    messages.push({ value: framed(9, string("unknown schema")) });
    const producer = kafka("payments").producer({ transactionalId: "t", transactionTimeout: 900000 });
    const topic = "payments";
    await open("new-topic");
    await submit("Create the topic", { name: topic, partitions: "1" });
    await producer.connect();
    const transact = async (sent) => {
      const transaction = await producer.transaction();
      await transaction.send({ topic, messages: sent });
      return transaction;
    };
    await (await transact(messages)).commit();
    await (await transact([{ value: framed(2, Buffer.from('{"end":"abort"}')) }])).abort();
    const unfinished = await transact([{ value: framed(2, Buffer.from('{"end":"none"}')) }]);

    await page.setViewportSize({ width: 1280, height: 720 });
    await open("topics/payments/records?uncommitted=1");
    await see("h2 .idle", "23 records");
    assert.deepEqual(await texts("summary .badge"), ["uncommitted", "aborted", "not decoded"]);
    const row = await page.locator("summary").nth(14).boundingBox();
    assert(row.y + row.height <= 720, `15 rows end at ${row.y + row.height} pixels`);
    await inspect("records");
    await page.getByText("not decoded").first().click();
    await see(".reason", "it has no /schemas/ids/9");
    await inspect("not-decoded");
    await unfinished.commit();
    await producer.disconnect();

    await submit("Show", { search: "value.status=paid" });
    await see("h2 .idle", /^1 matching record/);
    await page.locator("summary").press("Enter");
    await see(".value .json-key", "onerror");
    const expected = { id: 7, status: "paid", at, labels };
    assert.deepEqual(JSON.parse(await page.locator(".value").innerText()), expected);
    assert.deepEqual(JSON.parse(await copyValue()), expected);
    await inspect("decoded");
    const download = page.waitForEvent("download");
    await page.getByRole("link", { name: "Download" }).click();
    const line = JSON.parse(readFileSync(await (await download).path(), "utf8"));
    assert.deepEqual([line.key, line.value_decoded], ["payment-7", expected]);
    assert.deepEqual(Buffer.from(line.value_base64, "base64"), avro(7));
  },

  async encode() {
    const value = { id: 8, status: "new", at: "2026-12-22T12:00:00Z", labels: { [MARKUP]: "a" } };
    await open("topics/payments/records?search=value.status%3Dpaid");
    await page.locator("summary").press("Enter");
    await follow("link", "schema 1");
    await see("#value-schema pre", "timestamp-millis");
    await inspect("schema");
    await follow("link", "Produce");
    await submit("Write the record", { value: JSON.stringify(value) });
    await see(".warning", "Consumers that expect a schema will fail");
    await inspect("produce-without-schema");
    const misfit = { value: JSON.stringify({ ...value, at: MARKUP }), value_schema: "1" };
    await submit("Write the record", misfit, { status: 400 });
    await see("[role=alert]", "field at: expected a timestamp");
    await inspect("produce-misfit");
    await submit("Write the record", { value: JSON.stringify(value, null, 2) });
    assert.deepEqual(JSON.parse(await page.locator(".value").innerText()), value);
    await see(".schema-link", "Payment");
  },

  async schemas(registry) {
    const fields = [...Array(100).keys()].map((it) => ({ name: `column_${it}`, type: "int" }));
    const schema = JSON.stringify({ type: "record", name: "Order", doc: `</textarea>${MARKUP}`, fields });
    await open("schemas");
    await follow("link", "Check or register a schema");
    await submit("Check", { subject: "orders-value", schema });
    await follow("button", "Register the schema");
    await follow("link", "Check or register a schema");
    const latest = await page.locator("textarea[name=schema]").inputValue();
    const changed = (type) => ({ schema: latest.replace(/(column_80",\s+"type": ")int/, `$1${type}`) });
    await submit("Check", changed("string"));
    await see("[role=alert]", "column_80");
    await inspect("schema-refused");
    await submit("Check", changed("long"));
    await follow("button", "Register the schema");
    await see("#difference ins", "long");
    await inspect("schema-version");

    await open("new-schema");
    await page.locator("select").selectOption("PROTOBUF");
    await submit("Check", { subject: MARKUP, schema: 'syntax = "proto3";\nenum B { ONE = 1; }' });
    await see(".warning", "cannot use this schema");
    await inspect("schema-warning");
    await follow("button", "Register the schema");
    await fetch(`${registry}/subjects/${encodeURIComponent(MARKUP)}`, { method: "DELETE" });
    await open("schemas");
    assert.deepEqual(await texts("#subjects td"), ["orders-value", "AVRO", "2", "2", "BACKWARD", "READWRITE"]);
    await inspect("schemas");
    await follow("link", MARKUP);
    await see(".warning", "This subject is soft-deleted");
    await inspect("schema-deleted");
  },

  // The clients stay connected, so that the later pages show them too.
  async hostileText() {
    const client = kafka(HOSTILE);
    const producer = client.producer();
    await producer.connect();
    const record = (it) => ({ partition: 2, key: it, value: it, headers: { [HOSTILE]: it } });
    await open("topics/orders/records?tail=1");
    await producer.send({ topic: "orders", messages: [INVALID_UTF8, HOSTILE].map(record) });
    for (const name of ["hostile-tail", "hostile-records"]) {
      await see("summary", SHOWN);
      const hex = "3c ff c3 28";
      const expected = [SHOWN, SHOWN, SHOWN, SHOWN, hex, hex, SHOWN, hex];
      assert.deepEqual((await texts("samp")).slice(0, 8), expected);
      await inspect(name);
      await open("topics/orders/records");
    }

    const consumer = client.consumer({ groupId: HOSTILE });
    await consumer.subscribe({ topic: "load" });
    await consumer.run({ eachBatch: async () => {} });
    await open("groups");
    await Promise.all([page.waitForEvent("load"), page.getByText(SHOWN).click()]);
    await see("h1", SHOWN);
    await see("#members td", SHOWN);
    await see("#charts figure", "Unread records");
    await inspect("hostile-group");
    await follow("link", "Reset offsets");
    await submit("Preview", { to: "end" }, { status: 400 });
    await see("[role=alert]", `has 1 member: ${SHOWN}`);
    await inspect("hostile-reset");
    await follow("link", SHOWN);
    await follow("link", "Delete");
    await see(".warning", "The group has members");
    await follow("button", "Delete the group", { status: 400 });
    await see("[role=alert]", `has 1 member: ${SHOWN}`);
    await inspect("hostile-delete-group");
    await open("cluster/clients");
    await see("td", SHOWN);

    const transactional = client.producer({ transactionalId: HOSTILE, transactionTimeout: 900000 });
    await transactional.connect();
    await (await transactional.transaction()).send({ topic: "orders", messages: [{ value: "" }] });
    await open("cluster/transactions");
    await see("td", SHOWN);
  },

  async tables() {
    await open("topics/orders/alter");
    await submit("Preview", { settings: "retention.ms=1h", partitions: "52" });
    await see(".warning", "Records older than 1h will be deleted");
    await inspect("alter");
    await follow("button", "Apply the changes");
    await inspect("settings");
    await submit("Filter", { "settings.filter": "3600000" });
    assert.deepEqual((await texts("td")).slice(0, 3), ["retention.ms", "1 hour3600000", "topic"]);
    await follow("link", "Partitions");
    await follow("link", "Partition ↑");
    await follow("link", "Next");
    assert.deepEqual(await texts("#partitions td:first-child"), ["1", "0"]);
    await inspect("topic");
    await open("topics/load");
    await see("#charts figure", /produced [1-9]/);
    await inspect("busy-topic");
  },

  async watchOverview() {
    await open("");
    await see("h1", "The cluster is healthy");
    await see("#charts figure", /produced [1-9]/);
    await see("#busiest td", "load");
    await see("#lagging td", "billing");
    await page.locator('[name="events.filter"]').fill("typed");
  },

  async isOffline(...otherPorts) {
    await page.locator("#offline").waitFor({ timeout: OFFLINE_MS });
    await see("#offline time", /\d:\d\d:\d\d/);
    const links = await page.locator("#offline a").evaluateAll((all) => all.map((it) => it.href));
    assert.deepEqual(links, otherPorts.map((port) => `http://127.0.0.1:${port}/console/`));
  },

  async isOnline() {
    await page.locator("#offline").waitFor({ state: "hidden" });
  },

  async nodeIsDown(node) {
    await see("#health .box", new RegExp(`Node ${node} at \\S+ is down.*start it again`));
    await see("h1", "The cluster is not healthy");
    await see("#events td", `left the ISR`);
    await inspect("node-down");
  },

  async hasRecovered() {
    await see("h1", "The cluster is healthy");
    // The page was never reloaded.
    assert.equal(await page.locator(":focus").inputValue(), "typed");
  },

  async deleteGroup() {
    await open("groups/billing");
    await follow("link", "Delete");
    // The added partitions have their log start as the group's offset.
    assert.deepEqual(await texts("td"), ["orders", "52"]);
    await inspect("delete-group");
    await follow("button", "Delete the group");
    await see(".box", "The group was deleted");
    assert(!(await texts("#groups td")).includes("billing"));
    await inspect("deleted-group");
  },

  async deleteTopic() {
    await open("topics/orders/delete");
    await submit("Delete the topic", { name: "order" }, { status: 400 });
    await inspect("delete");
    await submit("Delete the topic", { name: "orders" });
    await open("topics/orders", { status: 404 });
    await inspect("not-found");
  },
};

run(steps);
