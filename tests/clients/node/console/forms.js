// Tries every form with a user's mishaps. `browser.js` says how to run this.

const assert = require("node:assert/strict");
const { control, fill, follow, home, navigate, open, openWindow, run, see, shell, submit } = require("./browser");

let page;

const json = async (path) => (await fetch(`${home}${path}?format=json`)).json();
const partitions = async (topic) => (await json(`topics/${topic}`)).partitions?.length;
const offsets = async (group) => (await json(`groups/${group}`)).partitions?.map((it) => it.committed);
const schema = (doc) => JSON.stringify({ type: "record", name: "Sale", doc, fields: [] });
const register = (subject, doc) => `echo '${schema(doc)}' | tidelog schema register ${subject} - --type avro`;
const createTopic = (name) => `tidelog topic create ${name} -p 1`;
const commit = (group, to, topic = "input") => `tidelog group reset ${group} --create -t ${topic} --to ${to} --yes`;

async function values(topic) {
  const { records } = await json(`topics/${topic}/records`);
  return records?.filter((it) => it.key?.text === "typed").map((it) => it.value.text);
}

async function documentation(subject) {
  const { versions, schema } = await json(`schemas/${subject}`);
  return [versions.length, JSON.parse(schema).doc];
}

// Each form, for a new topic, subject or group of this name.
// - `state` reads the cluster. It returns `applied` after the form took effect once with `fields`.
// - `edit` corrects the fields after the preview, and leads to `edited`.
// - `typo` gets a form without a preview refused.
// - `meanwhile` changes the cluster while the page is open. The form then gets `staleStatus`.
const FORMS = {
  createTopic: (name) => ({
    path: "new-topic",
    fields: { name, partitions: "2" },
    button: "Create the topic",
    state: () => partitions(name),
    applied: 2,
    typo: { partitions: "two" },
    meanwhile: createTopic(name),
    staleStatus: 400,
  }),
  alterTopic: (name) => ({
    prepare: createTopic(name),
    path: `topics/${name}/alter`,
    fields: { partitions: "4" },
    preview: "Preview",
    button: "Apply the changes",
    state: () => partitions(name),
    applied: 4,
    edit: { partitions: "3" },
    edited: 3,
    meanwhile: `tidelog topic alter ${name} -p 2 --yes`,
  }),
  deleteTopic: (name) => ({
    prepare: createTopic(name),
    path: `topics/${name}/delete`,
    fields: { name },
    button: "Delete the topic",
    state: () => partitions(name),
    applied: undefined,
    typo: { name: "other" },
    meanwhile: `tidelog topic delete ${name} --yes; ${createTopic(name)}`,
  }),
  produce: (name) => ({
    prepare: createTopic(name),
    path: `topics/${name}/produce`,
    fields: { key: "typed", value: "first", partition: "0" },
    button: "Write the record",
    state: () => values(name),
    applied: ["first"],
    typo: { partition: "x" },
    meanwhile: `tidelog topic delete ${name} --yes`,
    staleStatus: 404,
  }),
  produceAfterWarning: (name) => ({
    prepare: `${register(`${name}-value`, "")}; echo {} | tidelog produce ${name} --create
              tidelog schema delete ${name}-value --yes`,
    path: `topics/${name}/produce`,
    fields: { key: "typed", value: "{}" },
    preview: "Write the record",
    button: "Write it without a schema",
    state: () => values(name),
    applied: ["{}"],
    edit: { value: "second" },
    edited: ["second"],
    meanwhile: register(`${name}-value`, "again"),
    buttonWhenStale: "Write the record",
  }),
  registerSchema: (name) => ({
    prepare: register(name, "old"),
    path: `schemas/${name}/new-version`,
    fields: { schema: schema("first") },
    preview: "Check",
    button: "Register the schema",
    state: () => documentation(name),
    applied: [2, "first"],
    edit: { schema: schema("second") },
    edited: [2, "second"],
    meanwhile: register(name, "other"),
    appliedWhenStale: [3, "first"],
  }),
  resetGroup: (name) => ({
    prepare: commit(name, 2),
    path: `groups/${name}/reset`,
    fields: { to: "10" },
    preview: "Preview",
    button: "Reset the offsets",
    state: () => offsets(name),
    applied: [10],
    edit: { to: "7" },
    edited: [7],
    meanwhile: commit(name, 20),
  }),
  deleteGroup: (name) => ({
    prepare: commit(name, 2),
    path: `groups/${name}/delete`,
    fields: {},
    button: "Delete the group",
    state: () => offsets(name),
    applied: undefined,
    meanwhile: commit(name, 0, "other"),
  }),
};

async function expectApplied(form, expected) {
  await see("p.box.good[role=status]", /The \w+ (was|were|is) /);
  assert.deepEqual(await form.state(), expected);
}

// Presses the form's button, and checks that nothing changes and that the input stays.
async function expectRefused(form, fields, status) {
  const before = await form.state();
  await follow("button", form.button, { status });
  await see("[role=alert]", status === 409 ? /nothing was changed/i : undefined);
  assert.deepEqual(await form.state(), before);
  const shown = await page.locator("input:visible, textarea").evaluateAll((all) => all.map((it) => it.value));
  for (const value of Object.values(fields)) assert(shown.includes(value), `${value} is not in ${shown}`);
}

// Chromium shows the response to a form again only after a reload, which submits that form again.
async function goBack() {
  await page.goBack().catch(async (error) => {
    assert.match(error.message, /ERR_CACHE_MISS/);
    await page.waitForURL("chrome-error://chromewebdata/");
    await page.reload();
  });
}

// Each mishap begins just before the user presses the form's last button.
const MISHAPS = {
  async edit(form, hasScript) {
    if (form.typo) {
      await fill(form.typo);
      await expectRefused(form, form.typo, 400);
      await submit(form.button, form.fields);
      await expectApplied(form, form.applied);
    } else if (form.edit) {
      await fill(form.edit);
      assert.equal(await page.locator("#preview").isVisible(), !hasScript);
      if (hasScript) await follow("button", form.preview);
      else await expectRefused(form, form.edit, 409);
      await follow("button", form.button);
      await expectApplied(form, form.edited);
    }
  },

  // The first click's request arrives twice at once, and the page stays, as it does until a
  // response comes. The second click then arrives after the change.
  async doubleClick(form) {
    let resolve;
    const statuses = new Promise((it) => (resolve = it));
    const sendTwice = async (route) => {
      const both = await Promise.all([1, 2].map(() => route.fetch({ maxRedirects: 0 })));
      await route.fulfill({ status: 204 });
      resolve(both.map((it) => it.status()));
    };
    await page.route(home + form.path, sendTwice, { times: 1 });
    await control("button", form.button).click({ noWaitAfter: true });
    assert.deepEqual(await statuses, [303, 303]);
    await navigate(() => control("button", form.button).click());
    await expectApplied(form, form.applied);
  },

  async stalePage(form) {
    shell(form.meanwhile);
    await expectRefused(form, form.fields, form.staleStatus ?? 409);
    if (form.staleStatus) return;
    await follow("button", form.buttonWhenStale ?? form.button);
    await expectApplied(form, form.appliedWhenStale ?? form.applied);
  },

  async backButton(form) {
    if (form.edit) {
      await submit(form.preview, form.edit);
      await goBack();
      // The browser may put the edit back into the first preview's page.
      const [[name, value]] = Object.entries(form.edit);
      if ((await page.locator(`[name="${name}"]`).inputValue()) === value) {
        await expectRefused(form, form.edit, 409);
        await submit(form.preview, form.fields);
      }
    }
    await follow("button", form.button);
    await expectApplied(form, form.applied);
    await goBack();
    await page.goForward();
    await expectApplied(form, form.applied);
  },
};

run({
  async prepare() {
    shell("seq 30 | tidelog produce input --create; tidelog topic create other -p 1");
  },

  async tryEveryForm(script) {
    const hasScript = script === "with-script";
    page = await openWindow({ javaScriptEnabled: hasScript });
    for (const [formName, formOf] of Object.entries(FORMS)) {
      for (const [mishapName, mishap] of Object.entries(MISHAPS)) {
        const name = `${formName}-${mishapName}-${script}`;
        console.error(name);
        const form = formOf(name);
        if (form.prepare) shell(form.prepare);
        await open(form.path);
        await fill(form.fields);
        if (form.preview) await follow("button", form.preview);
        await mishap(form, hasScript);
      }
    }
  },
});
