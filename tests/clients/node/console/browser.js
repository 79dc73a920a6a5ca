// Drives the web console in headless Chromium, for the programs in this folder.
//
// usage: node PROGRAM.js CONSOLE_URL
// Each line of the input names a step and its arguments, and gets the response "ok". Any error in
// the browser's console ends the program. The environment has the binary as TIDELOG_BIN, and its
// connection flags. SCREENSHOTS=FOLDER saves each page in light and dark, at 1280 and 390 pixels.

const assert = require("node:assert/strict");
const { execFileSync, execSync } = require("node:child_process");
const readline = require("node:readline");
const { chromium } = require("playwright-core");

const home = process.argv[2];
const TIMEOUT_MS = 120000;

const problems = [];
let browser, page;

// Opens a window without any earlier state. The other functions then use it by default.
async function openWindow(options = {}) {
  await page?.context().close();
  const context = await browser.newContext(options);
  context.setDefaultTimeout(TIMEOUT_MS);
  // The status of each page is checked where the page is loaded.
  const isPageStatus = (it) => /status of \d+/.test(it.text()) && !it.location().url.includes("/assets/");
  context.on("console", (it) => it.type() === "error" && !isPageStatus(it) && problems.push(it.text()));
  context.on("weberror", (it) => problems.push(it.error().stack));
  context.on("dialog", (it) => problems.push(`a dialog: ${it.message()}`) && it.dismiss());
  context.on("request", (it) => it.url().startsWith(home) || problems.push(it.url()));
  page = await context.newPage();
  return page;
}

const see = (selector, hasText, tab = page) => tab.locator(selector, { hasText }).first().waitFor();
const texts = (selector) => page.locator(selector).allTextContents();
const control = (role, name, tab = page) => tab.getByRole(role, { name, exact: true }).first();

async function open(path, { tab = page, status = 200 } = {}) {
  assert.equal((await tab.goto(home + path)).status(), status, path);
}

// Waits for the page to which an action leads, and checks its status.
async function navigate(action, { tab = page, status = 200 } = {}) {
  const isPage = (it) => it.request().isNavigationRequest() && ![204, 303].includes(it.status());
  const [response] = await Promise.all([tab.waitForResponse(isPage), tab.waitForEvent("load"), action()]);
  assert.equal(response.status(), status, response.url());
}

// Activates a link or a button with the keyboard.
const follow = (role, name, options = {}) => navigate(() => control(role, name, options.tab).press("Enter"), options);

async function fill(fields, tab = page) {
  for (const [name, value] of Object.entries(fields)) {
    await tab.locator(`[name="${name}"]:visible`).fill(value);
  }
}

async function submit(button, fields, options = {}) {
  await fill(fields, options.tab);
  await follow("button", button, options);
}

// Runs shell lines in which `tidelog` is the binary, and returns their output.
function shell(lines) {
  const script = `tidelog() { "$TIDELOG_BIN" "$@"; }; ${lines}`;
  return execFileSync("bash", ["-ec", script], { encoding: "utf8", stdio: "pipe", timeout: TIMEOUT_MS });
}

async function screenshots(name) {
  for (const colorScheme of process.env.SCREENSHOTS ? ["dark", "light"] : []) {
    await page.emulateMedia({ colorScheme });
    const path = `${process.env.SCREENSHOTS}/${name}-${page.viewportSize().width}-${colorScheme}.png`;
    await page.screenshot({ path, fullPage: true, caret: "initial" });
  }
}

async function run(steps) {
  try {
    browser = await chromium.launch({
      executablePath: execSync("command -v chromium", { encoding: "utf8" }).trim(),
      args: ["--disable-gpu", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
    });
    for await (const line of readline.createInterface({ input: process.stdin })) {
      const [step, ...values] = line.split(" ");
      await steps[step](...values);
      assert.deepEqual(problems, [], line);
      console.log("ok");
    }
    await browser.close();
    process.exit(0);
  } catch (error) {
    console.error(error, problems, page?.url(), await page?.innerText("body").catch(String));
    process.exit(1);
  }
}

module.exports = {
  TIMEOUT_MS, control, fill, follow, home, navigate, open, openWindow, run, screenshots, see, shell, submit, texts,
};
