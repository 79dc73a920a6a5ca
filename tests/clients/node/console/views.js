// Views every page on a narrow screen, and as users with few rights. `browser.js` says how to run
// this.

const assert = require("node:assert/strict");
const { setTimeout: delay } = require("node:timers/promises");
const { TIMEOUT_MS, home, open, openWindow, run, screenshots, shell, submit } = require("./browser");

const NARROW = { width: 390, height: 800 };
const TOPIC = "payments.settlements.reconciliation.europe_west.dead_letters.version_12";
const GROUP = "fraud_detection_pipeline_enrichment_stage_two_production_europe_west_blue";
const RECORDS = 1370000;
// A crawl must find these, so that it can't pass by finding nothing.
const ALL_PAGES = [
  "", "topics", "new-topic", "groups", "schemas", "new-schema", "cluster",
  ...["", "/settings", "/records", "/produce", "/alter", "/delete"].map((it) => `topics/${TOPIC}${it}`),
  ...["", "/reset", "/delete"].map((it) => `groups/${GROUP}${it}`),
  ...["", "/new-version"].map((it) => `schemas/${GROUP}${it}`),
  ...["nodes/1", "load", "clients", "transactions", "access"].map((it) => `cluster/${it}`),
];
// A crawl leaves these out.
const VARIANTS = ["topics?internal=1&usage=1", `topics/${TOPIC}/records/0/${RECORDS - 1}`];
const ZERO = /^0(\.0+)?( ?\S+)?$/;

let page;

async function logIn(username, options) {
  page = await openWindow({ httpCredentials: { username, password: "secret" }, ...options });
  await open("login");
}

// Opens each page that links lead to, and returns their paths. All but `refused` must be shown.
async function crawl(onPage, refused) {
  const paths = new Set([""]);
  for (const path of paths) {
    await open(path, { status: path === refused ? 403 : 200 });
    await onPage(path);
    for (const url of await page.locator("a[href]").evaluateAll((all) => all.map((it) => it.href))) {
      const linked = url.slice(home.length).split(/[?#]/)[0];
      const isOneOfMany = /\/records\/./.test(linked) || linked.startsWith("topics/_");
      if (url.startsWith(home) && !isOneOfMany) paths.add(linked);
    }
  }
  return [...paths];
}

// Runs in the page. Returns the numbers that don't lie wholly inside all that clips them.
function findCutNumbers() {
  const cut = [];
  for (const details of document.querySelectorAll("details")) details.open = true;
  for (const cell of document.querySelectorAll("td.number, .figures dd, .record summary > :nth-child(2)")) {
    if (!/\d/.test(cell.textContent)) continue;
    const text = document.createRange();
    text.selectNodeContents(cell);
    const box = text.getBoundingClientRect();
    let [left, right] = [0, document.documentElement.clientWidth];
    for (let parent = cell; parent !== null; parent = parent.parentElement) {
      if (getComputedStyle(parent).overflowX === "visible") continue;
      const area = parent.getBoundingClientRect();
      [left, right] = [Math.max(left, area.left), Math.min(right, area.right)];
    }
    const isWrapped = /^[\d,.]+$/.test(cell.textContent) && box.height > 40;
    if (box.width === 0 || box.left < left - 1 || box.right > right + 1 || isWrapped) cut.push(cell.textContent);
  }
  const { scrollWidth, clientWidth } = document.documentElement;
  return scrollWidth > clientWidth ? [...cut, `the page is ${scrollWidth} pixels wide`] : cut;
}

// Runs in the page. Returns each figure and number cell, with a name for its place.
function readNumbers() {
  const figures = [...document.querySelectorAll(".figures dd")].map((it) => [it.previousSibling.textContent, it]);
  const cells = [...document.querySelectorAll("td.number")].map((it) => {
    const column = it.closest("table").rows[0].cells[it.cellIndex];
    return [`${it.closest("[id]").id}, ${it.parentElement.cells[0].textContent}, ${column.textContent}`, it];
  });
  return [...figures, ...cells].map(([place, it]) => [place, it.textContent.trim()]);
}

async function numbersOf(user) {
  const numbers = new Map();
  await logIn(user, { javaScriptEnabled: false });
  const read = async (path) => {
    for (const [place, text] of await page.evaluate(readNumbers)) numbers.set(`/${path}: ${place}`, text);
    if (user === "operator") assert.doesNotMatch(await page.innerText("main"), /No traffic/, path);
  };
  // Describe on the cluster lists every group. Only a refused request, which the node would audit,
  // can tell the list that a group's own page is closed.
  const paths = await crawl(read, user === "operator" ? `groups/${GROUP}` : undefined);
  return { numbers, paths };
}

run({
  async prepare() {
    shell(`
      tidelog topic create ${TOPIC} -p 2 -c retention.bytes=123456789012345
      tidelog group reset ${GROUP} --create -t ${TOPIC} --to start --yes
      seq ${RECORDS} | tidelog produce ${TOPIC} -p 0 -z lz4
      echo '"string"' | tidelog schema register ${GROUP} - --type avro
      tidelog acl add --user reader --operation describe --topic ${TOPIC} --group ${GROUP}
      tidelog acl add --user operator --operation describe --cluster`);
    await logIn("root");
    const deadline = Date.now() + TIMEOUT_MS;
    for (await open(""); !(await page.innerText("#lagging")).includes("1,370,000"); await open("")) {
      assert(Date.now() < deadline, "the overview lacks the group's lag");
      await delay(500);
    }
  },

  async narrowScreen() {
    const cut = {};
    const check = async (path) => {
      const numbers = await page.evaluate(findCutNumbers);
      if (numbers.length > 0) cut[path] = [...new Set(numbers)].join(" | ");
      await screenshots(`long-${path.replace(TOPIC, "T").replace(GROUP, "G").replace(/\W/g, "_")}`);
    };
    await logIn("root", { viewport: NARROW });
    const paths = await crawl(check);
    assert.deepEqual(ALL_PAGES.filter((it) => !paths.includes(it)), []);
    for (const path of VARIANTS) {
      await open(path);
      await check(path);
    }
    for (const [path, fields] of [
      [`groups/${GROUP}/reset`, { to: "end" }],
      [`topics/${TOPIC}/alter`, { settings: "retention.bytes=999999999999999" }],
    ]) {
      await open(path);
      await submit("Preview", fields);
      await check(`${path}#preview`);
    }
    assert.deepEqual(cut, {});
  },

  // Rates change, so a zero is false only if root has seen more both before and afterwards.
  async fewRights() {
    const before = await numbersOf("root");
    const users = { reader: await numbersOf("reader"), operator: await numbersOf("operator") };
    const after = await numbersOf("root");
    const isMore = (place) => [before, after].every((it) => /[1-9]/.test(it.numbers.get(place) ?? ""));
    for (const [user, { numbers, paths }] of Object.entries(users)) {
      const falseZeros = [...numbers].filter(([place, text]) => ZERO.test(text) && isMore(place));
      assert.deepEqual(falseZeros, [], user);
      assert([...numbers.values()].some((text) => /^[-–—]$/.test(text)), `${user} sees no dash`);
      const forbidden = paths.filter((it) => /new-topic|\/(alter|delete|produce|reset|records)$/.test(it));
      assert.deepEqual(forbidden, [], user);
    }
    assert(users.reader.paths.includes(`groups/${GROUP}`) && users.operator.paths.includes("cluster/nodes/1"));
  },
});
