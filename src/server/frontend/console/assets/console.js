// Live updates. The script reloads the page's content and merges it into the document, so that focus, scroll positions,
// open details and typed text survive. Every page also works without it.

const UPDATE_INTERVAL_MS = 2000;
const REQUEST_TIMEOUT_MS = 8000;
const SEARCH_DELAY_MS = 150;
const SEARCH_STEP_TIMEOUT_MS = 25000;
const STALE_SECONDS = 8;

const content = document.getElementById("content");
const indicator = document.getElementById("live");
const banner = document.getElementById("connection");
const liveUrl = content?.dataset.url;

let timer;
let pending;
let isPaused = false;
let updatedAt = new Date();

function keyOf(node) {
  return node.id || node.dataset?.key;
}

function merge(current, next) {
  if (current.nodeType !== Node.ELEMENT_NODE) {
    if (current.nodeValue !== next.nodeValue) current.nodeValue = next.nodeValue;
    return;
  }
  if (current.hasAttribute("data-fixed") || current.isEqualNode(next)) return;
  for (const name of current.getAttributeNames()) {
    if (name !== "open" && !next.hasAttribute(name)) current.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (name !== "open" && current.getAttribute(name) !== value) current.setAttribute(name, value);
  }
  mergeChildren(current, next);
}

// Pairs children by key, and those without a key by position.
function mergeChildren(parent, next) {
  const existing = [...parent.childNodes];
  const keyed = new Map(existing.filter(keyOf).map((node) => [keyOf(node), node]));
  const unkeyed = existing.filter((node) => !keyOf(node));
  const wanted = [...next.childNodes].map((node) => {
    const match = keyOf(node) ? keyed.get(keyOf(node)) : unkeyed.shift();
    if (match?.nodeName !== node.nodeName) return node;
    keyed.delete(keyOf(node));
    merge(match, node);
    return match;
  });
  const kept = new Set(wanted);
  for (const node of existing) if (!kept.has(node)) node.remove();
  let position = parent.firstChild;
  for (const node of wanted) {
    // Moving an element would take its focus away, so the other elements move around it.
    if (node === position || node.contains(document.activeElement)) position = node.nextSibling;
    else parent.insertBefore(node, position);
  }
}

function show(state, label, problem = "") {
  indicator.dataset.state = state;
  indicator.textContent = label;
  banner.hidden = !problem;
  if (banner.lastElementChild.textContent !== problem) banner.lastElementChild.textContent = problem;
  content.classList.toggle("stale", Boolean(problem));
}

function showFailure(label, cause) {
  show("failed", label, `${cause} The page shows data from ${updatedAt.toLocaleTimeString()}. Retrying…`);
}

function showAge(seconds) {
  if (seconds < STALE_SECONDS) show("live", "Live");
  else show("failed", "Stale", `The node last collected the cluster's state ${seconds} seconds ago.`);
}

function hasSelection() {
  const selection = getSelection();
  return !selection.isCollapsed && selection.containsNode(content, true);
}

async function load(signal, isRequested) {
  const url = new URL(liveUrl ?? location.href, location.href);
  url.searchParams.set("live", "1");
  const response = await fetch(url, { signal });
  const text = (await response.text()).trim();
  // A reload leads to the login page.
  if (response.status === 401) return location.reload();
  if (!response.ok) return showFailure("Error", `The update failed: ${text.slice(0, 300)}.`);
  if (!isRequested && hasSelection()) return show("paused", "Paused while text is selected");
  const next = new DOMParser().parseFromString(text, "text/html").getElementById("content");
  mergeChildren(content, next);
  updatedAt = new Date();
  if (isPaused) show("paused", "Paused");
  else showAge(Number(next.dataset.age));
}

// `isRequested` is true if the user asked for new content, which is loaded even while updates are paused.
async function update(isRequested = false) {
  clearTimeout(timer);
  pending?.abort();
  if (document.hidden || (isPaused && !isRequested)) return;
  const request = (pending = new AbortController());
  try {
    await load(AbortSignal.any([request.signal, AbortSignal.timeout(REQUEST_TIMEOUT_MS)]), isRequested);
  } catch {
    if (!request.signal.aborted) showFailure("Offline", "This node is unreachable. Every node serves the same console.");
  }
  if (!request.signal.aborted) timer = setTimeout(update, UPDATE_INTERVAL_MS);
}

function search(form) {
  const url = new URL(location.href);
  url.searchParams.delete("page");
  for (const [name, value] of new FormData(form)) {
    if (value) url.searchParams.set(name, value);
    else url.searchParams.delete(name);
  }
  history.replaceState(null, "", url);
  clearTimeout(timer);
  pending?.abort();
  timer = setTimeout(() => update(true), SEARCH_DELAY_MS);
}

if (indicator) {
  indicator.hidden = false;
  showAge(Number(content.dataset.age));
  indicator.addEventListener("click", () => {
    isPaused = !isPaused;
    if (isPaused) show("paused", "Paused");
    update();
  });
  document.addEventListener("visibilitychange", () => update());
  for (const type of ["input", "submit"]) {
    content.addEventListener(type, (event) => {
      const form = event.target.closest("form[data-search]");
      if (!form) return;
      event.preventDefault();
      search(form);
    });
  }
  timer = setTimeout(update, UPDATE_INTERVAL_MS);
}

// Inserts a row in time order, because a search can be further ahead in one shard than in another.
function insertMatch(row) {
  const list = document.querySelector("#matches .messages");
  const isForward = new URLSearchParams(location.search).get("order") === "oldest";
  const time = (message) => message.querySelector(".time").textContent;
  const follows = (other) => (isForward ? time(other) > time(row) : time(other) < time(row));
  list.insertBefore(row, [...list.querySelectorAll(".message")].find(follows) ?? null);
}

// Requests the remaining steps of a message search, until the server ends the search or the user stops it.
async function continueSearch(status) {
  const [bar, counts, outcome, button] = status.children;
  const stop = new AbortController();
  bar.hidden = button.hidden = false;
  outcome.textContent = "";
  button.textContent = "Stop";
  button.onclick = () => stop.abort();
  try {
    while (status.dataset.next) {
      const signal = AbortSignal.any([stop.signal, AbortSignal.timeout(SEARCH_STEP_TIMEOUT_MS)]);
      const response = await fetch(status.dataset.next, { signal });
      const page = new DOMParser().parseFromString(await response.text(), "text/html");
      const next = page.getElementById("progress");
      if (!next) throw new Error((page.querySelector("#content .notice.bad, .empty p") ?? page.body).textContent);
      page.querySelectorAll("#matches .message").forEach(insertMatch);
      document.getElementById("list-end").replaceWith(page.getElementById("list-end"));
      bar.value = next.querySelector("progress").value;
      counts.textContent = next.querySelector(".counts").textContent;
      status.dataset.next = next.dataset.next ?? "";
    }
    bar.hidden = button.hidden = true;
  } catch (error) {
    outcome.textContent = stop.signal.aborted ? "Stopped." : `The search failed: ${error.message.slice(0, 300)}`;
    button.textContent = "Resume";
    button.onclick = () => continueSearch(status);
  }
}

const unfinishedSearch = document.querySelector("#progress[data-next]");
if (unfinishedSearch) continueSearch(unfinishedSearch);

document.addEventListener("keydown", (event) => {
  const field = document.querySelector(".search input");
  const isTyping = event.target.matches("input, textarea, select");
  if (event.key !== "/" || !field || isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
  event.preventDefault();
  field.focus();
});

if (!isSecureContext) document.getElementById("insecure")?.removeAttribute("hidden");
