// Live updates. The server renders all HTML; this script only merges it into the open page.

const REFRESH_MIN_MS = 2500;
const REFRESH_MAX_MS = 10000;
// A page that is expensive to build is refreshed less often.
const PAUSE_PER_LOAD_TIME = 100;
const LOAD_TIMEOUT_MS = 30000;
// A refresh that takes this much longer than the last one shows that the page is out of date.
const LATE_MS = 3000;
const COPIED_MS = 2000;

const main = document.querySelector("main");
const offline = document.getElementById("offline");
const pause = document.getElementById("pause");
let isPaused = false;
let updatedAt = new Date();

function parse(html) {
  return new DOMParser().parseFromString(html, "text/html");
}

// Changes only what differs, so that focus, scroll positions, typed text and open records stay.
function merge(current, next) {
  if (current.isEqualNode(next)) return;
  if (current.nodeType !== Node.ELEMENT_NODE) {
    current.nodeValue = next.nodeValue;
    return;
  }
  for (const name of current.getAttributeNames()) {
    if (!next.hasAttribute(name) && name !== "open") current.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) current.setAttribute(name, value);
  mergeChildren(current, next);
}

function mergeChildren(current, next) {
  const unused = [...current.childNodes];
  for (const child of [...next.childNodes]) {
    const index = unused.findIndex((it) => it.nodeName === child.nodeName && it.id === child.id);
    if (index < 0) {
      current.insertBefore(child, unused[0] ?? null);
    } else {
      unused.splice(0, index).forEach((it) => it.remove());
      merge(unused.shift(), child);
    }
  }
  unused.forEach((it) => it.remove());
}

function showOffline() {
  offline.querySelector("time").textContent = updatedAt.toLocaleTimeString([], { timeZoneName: "short" });
  const links = [...main.querySelectorAll("a.other-console")].map(({ href, host }) =>
    Object.assign(document.createElement("a"), { href, textContent: host }),
  );
  offline.querySelector(".consoles").replaceChildren(...links);
  offline.hidden = false;
}

async function refresh(usualMs) {
  const late = setTimeout(showOffline, LATE_MS + usualMs);
  try {
    // The page's own URL may have a password in it, which fetch rejects.
    const url = location.origin + location.pathname + location.search;
    const response = await fetch(url, { signal: AbortSignal.timeout(LOAD_TIMEOUT_MS) });
    const next = parse(await response.text()).querySelector("main");
    if (next === null || response.status === 429) return showOffline();
    offline.hidden = true;
    if (isPaused) return;
    merge(main, next);
    updatedAt = new Date();
  } catch {
    showOffline();
  } finally {
    clearTimeout(late);
  }
}

async function refreshWhileLive() {
  let loadMs = 0;
  while (main.hasAttribute("data-live")) {
    pause?.toggleAttribute("hidden", false);
    const delayMs = Math.min(Math.max(PAUSE_PER_LOAD_TIME * loadMs, REFRESH_MIN_MS), REFRESH_MAX_MS);
    await new Promise((resolve) => setTimeout(resolve, delayMs));
    const start = performance.now();
    if (!isPaused && !document.hidden) await refresh(loadMs);
    loadMs = performance.now() - start;
  }
  pause?.toggleAttribute("hidden", true);
}

// Shows the progress of a tail or a search. Closing the stream stops it on the server.
function followScan(scan) {
  const isRunning = () => scan.firstElementChild.dataset.state === "running";
  if (!isRunning()) return;
  const events = new EventSource(location.origin + scan.dataset.events);
  const stop = () => {
    events.close();
    scan.classList.remove("open");
  };
  scan.classList.add("open");
  events.onmessage = ({ data }) => {
    mergeChildren(scan, parse(data).body);
    updatedAt = new Date();
    if (!isRunning()) stop();
  };
  events.onerror = () => {
    stop();
    showOffline();
  };
  addEventListener("pagehide", stop);
  document.getElementById("stop").addEventListener("click", () => {
    stop();
    scan.querySelector("a.idle")?.focus();
  });
}

// Returns a field's text, with the characters that its visible escapes stand for.
function originalText(field) {
  const clone = field.cloneNode(true);
  for (const escape of clone.querySelectorAll(".escape")) {
    escape.replaceWith(String.fromCodePoint(Number(escape.dataset.code)));
  }
  return clone.textContent;
}

// Without HTTPS or localhost, a browser has no clipboard API and copies only a selection.
async function copy(button) {
  const field = button.parentElement.previousElementSibling.querySelector("samp");
  const { stored } = button.dataset;
  const text = stored === undefined ? originalText(field) : JSON.parse(stored);
  try {
    await navigator.clipboard.writeText(text);
    button.textContent = "Copied";
  } catch {
    const replaceSelection = (event) => {
      event.clipboardData.setData("text/plain", text);
      event.preventDefault();
    };
    getSelection().selectAllChildren(field);
    addEventListener("copy", replaceSelection);
    button.textContent = document.execCommand("copy") ? "Copied" : "Selected";
    removeEventListener("copy", replaceSelection);
  }
  setTimeout(() => (button.textContent = "Copy"), COPIED_MS);
}

document.body.classList.add("scripted");
main.addEventListener("click", ({ target }) => target.matches(".copy") && copy(target));
// An edit withdraws the preview. Without this script, the server does that at the confirmation.
main.addEventListener("input", ({ target }) => {
  if (!target.closest("#preview")) target.closest("form.change")?.querySelector("#preview")?.remove();
});
pause?.addEventListener("click", () => {
  isPaused = !isPaused;
  pause.textContent = isPaused ? "Resume" : "Pause";
});
await refreshWhileLive();
document.querySelectorAll("#scan").forEach(followScan);
