// Adds live updates, dialogs and keyboard shortcuts. All pages also work without this script.
const REFRESH_MS = 2000, LATE_MS = 5000, FLASH_MS = 10000;
const KEEPALIVE_BYTES = 60000; // browsers refuse a larger request that may outlive its page
// A sign-in proxy answers such a request with 401. Otherwise it would begin a sign-in, and void one in another tab.
const HEADERS = { Accept: "text/html, application/json", "X-Requested-With": "XMLHttpRequest" };
const FIELDS = "input:not([type=checkbox]), textarea";
export const one = (selector, root = document) => root.querySelector(selector);
export const all = (selector, root = document) => [...root.querySelectorAll(selector)];
const dialog = one("dialog");
export const edited = new WeakSet(); // forms with unsent input
let latest, activeRequests = 0, pressing = false, stream, refreshTimer, flashTimer;
let shown = location.pathname + location.search, refreshedAt = 0, clockOffset = 0, isLooking = false;
let connection = "", lateRequests = 0, wasLive = false;

export const make = (tag, properties) => Object.assign(document.createElement(tag), properties);
export const ownMain = (page) => one("#main[data-now]", page); // a proxy's page has none

export function request(address, { body, headers, ...options } = {}) {
  const post = body ? { method: "POST", body, keepalive: `${body}`.length < KEEPALIVE_BYTES } : {};
  return fetch(address, { ...post, ...options, headers: { ...HEADERS, ...headers } });
}

// Fetches a page and merges it into the document. A newer request aborts an older one, except for a POST.
export async function show(address, { body, form, refresh, replace } = {}) {
  latest?.abort();
  const { signal } = (latest = new AbortController());
  if (!refresh) activeRequests++;
  let isLate = false;
  const lateTimer = setTimeout(() => {
    isLate = true;
    lateRequests++;
    showStatus();
  }, LATE_MS);
  try {
    const headers = refresh ? { "FlowFabric-Refresh": "1" } : {};
    const response = await request(address, body ? { body } : { signal, headers });
    const page = parse(await response.text());
    const main = ownMain(page), url = new URL(response.url);
    if (!body) url.hash = new URL(address, location).hash;
    if (refresh && response.status === 404) return location.reload();
    if (!main || url.pathname.endsWith("/ui/sign-in") || (refresh && !response.ok)) throw new Error(response.statusText);
    if (one("#dialog-title", main)) return openDialog(main);
    edited.delete(form);
    if (dialog.contains(form ?? null)) dialog.close();
    if (signal.aborted || (refresh && isBusy())) refreshSoon();
    else {
      if (!refresh && url.pathname + url.search !== location.pathname + location.search) history[replace ? "replaceState" : "pushState"](null, "", url);
      merge(page);
    }
    if (body) showFlash(...one("#flash", page).childNodes);
  } catch {
    if (signal.aborted && !body) return refreshSoon();
    let message = ["The server did not respond. It is safe to try again."];
    if (await isSignedOut()) {
      // Loading the page leads through the sign-in and back, but would lose what the reader has begun.
      const hasWork = body || dialog.open || one("#notices p, .pending") || all("form").some((other) => edited.has(other));
      if (wasLive && !hasWork) return location.reload();
      awaitSignIn();
      message = body ? ["This was not done, because your sign-in has ended. ", signInLink(), ", and then repeat it."] : null;
    } else {
      listen(null, "no connection");
      refreshSoon();
    }
    if (!refresh && message) dialog.open ? one("[role=alert]", dialog).replaceChildren(...message) : showFlash(sentence(...message));
  } finally {
    if (!refresh) activeRequests--;
    clearTimeout(lateTimer);
    if (isLate) lateRequests--;
    showStatus();
  }
}

export function parse(html) {
  const page = new DOMParser().parseFromString(html, "text/html");
  dispatchEvent(new CustomEvent("fetched", { detail: page })); // for zone.js
  return page;
}

function merge(page) {
  const live = one("#main", page).dataset.live;
  const subject = (address) => address?.replace(/(after|frame)=[^&]*/g, "");
  const keepsStream = stream && subject(live) === subject(one("#main").dataset.live);
  const callbacks = {
    beforeNodeMorphed: (node) => !edited.has(node) && !(keepsStream && node.id === "output"),
    beforeAttributeUpdated: (name) => name !== "open" && name !== "style",
  };
  for (const id of ["#nav", "#find", "#main"]) Idiomorph.morph(one(id), one(id, page), { callbacks });
  // A search or a form may lead to a page that has files of its own, which are marked.
  const loaded = all("link[data-own]", document.head).map((sheet) => sheet.getAttribute("href"));
  for (const sheet of all("link[data-own]", page)) {
    if (!loaded.includes(sheet.getAttribute("href"))) document.head.append(sheet);
  }
  for (const script of all("script[data-own]", page)) import(script.getAttribute("src"));
  document.title = page.title;
  shown = location.pathname + location.search;
  if (!keepsStream) listen(live);
  decorate();
}

// Each request searches only some runs, so follow the cursor up to the next match. A second click stops that.
async function keepLooking(link) {
  isLooking = !isLooking;
  if (!isLooking) return;
  for (let replace = false; isLooking; replace = true) {
    const address = link.href;
    link.textContent = "Stop";
    await show(address, { replace });
    link = one("#keep-looking");
    if (!link || location.href !== address || one("#main .row")) isLooking = false;
  }
  link?.replaceChildren("Keep looking");
}

function openDialog(main) {
  dialog.replaceChildren(...main.childNodes);
  dialog.showModal();
  one("[autofocus]", dialog)?.focus();
}

export function showFlash(...nodes) {
  const flash = one("#flash");
  flash.replaceChildren(...nodes);
  one("button", flash)?.focus();
  clearTimeout(flashTimer);
  flashTimer = setTimeout(() => flash.replaceChildren(), FLASH_MS);
}

function sentence(...nodes) {
  const span = make("span");
  span.append(...nodes);
  return span;
}

// The end of a sign-in

// A new tab keeps what has been typed in this one.
const signInLink = (className = "") => make("a", { href: location.href, target: "_blank", className, textContent: "Sign in again" });

// A redirect to another site fails like a lost connection, so this request follows none.
export async function isSignedOut() {
  try {
    const response = await request(location.href, { redirect: "manual", headers: { "FlowFabric-Refresh": "1" } });
    if (response.type === "opaqueredirect") return true;
    return [200, 401, 403].includes(response.status) && !ownMain(parse(await response.text()));
  } catch {
    return false;
  }
}

// Asks only while the page has the focus, so as not to disturb a sign-in in another tab.
export function awaitSignIn() {
  listen(null, "signed out");
  if (one("#signed-out")) return;
  const notice = make("p", { id: "signed-out", role: "alert" });
  notice.append(sentence("Your sign-in has ended, so this page no longer updates."), signInLink("button"));
  one("#notices").append(notice);
  const ask = async () => {
    if (!document.hasFocus() || (await isSignedOut())) return setTimeout(ask, REFRESH_MS);
    notice.remove();
    if (!stream) listen(null, "paused");
    refreshSoon();
  };
  setTimeout(ask, REFRESH_MS);
}

// Live updates

// A refresh could move what the reader is working on. A mere cursor in a filter is no such work.
function isReaderBusy() {
  const field = document.activeElement;
  const isTyping = field?.matches(FIELDS) && (field.form?.method !== "get" || edited.has(field.form));
  return isTyping || dialog.open || one(".pending") || !getSelection().isCollapsed;
}

const isBusy = () => activeRequests || pressing || isReaderBusy();

export function showStatus() {
  const label = one("#connection"), isHeld = connection === "live" && isReaderBusy();
  const status = isHeld ? "paused" : connection === "live" && lateRequests ? "no response" : connection;
  if (label.dataset.state !== status) label.textContent = label.dataset.state = status;
  label.title = isHeld ? "Updates wait while you type, select text or confirm something." : "";
}

export function refreshSoon() {
  refreshTimer ??= setTimeout(async () => {
    refreshTimer = null;
    if (document.hidden || one("#signed-out")) return;
    showStatus();
    if (isBusy() || refreshedAt === null || Date.now() < refreshedAt + REFRESH_MS) return refreshSoon();
    refreshedAt = null; // marks a refresh in progress, so that a slow server gets one at a time
    await show(location.href, { refresh: true });
    refreshedAt = Date.now();
  }, 100);
}

function listen(address, idleStatus = "") {
  const setStatus = (status) => {
    connection = status;
    wasLive ||= status === "live";
    showStatus();
  };
  stream?.close();
  stream = address && !document.hidden ? new EventSource(address) : null;
  if (!stream) return setStatus(address ? "paused" : idleStatus);
  stream.onopen = () => setStatus("live");
  stream.onerror = () => {
    listen(null, "no connection");
    refreshSoon();
  };
  stream.addEventListener("changed", refreshSoon);
  stream.addEventListener("output", ({ data }) => {
    const output = one("#output"), atEnd = output.scrollHeight - output.scrollTop < output.clientHeight + 24;
    output.append(JSON.parse(data));
    if (atEnd) output.scrollTop = output.scrollHeight;
  });
}

// Updates relative times without a request. The wording matches formats.relative().
function ageTimes() {
  for (const time of all("time[data-at]")) {
    const ahead = (time.dataset.at - Date.now() - clockOffset) / 1000, seconds = Math.abs(ahead);
    const [size, unit] = [[86400, "d"], [3600, "h"], [60, "m"]].find(([size]) => seconds >= 1.9 * size) ?? [1, "s"];
    const length = `${Math.round(seconds / size)}${unit}`;
    time.textContent = seconds < 1 ? "now" : ahead > 0 ? `in ${length}` : `${length} ago`;
  }
}

function decorate() {
  clockOffset = one("#main").dataset.now - Date.now();
  for (const time of all("[data-local]")) {
    time.textContent = new Date(+time.dataset.local).toLocaleString([], { dateStyle: "medium", timeStyle: "long" });
  }
  dispatchEvent(new Event("shown"));
}

// Forms

async function post(form, body) {
  form.ariaBusy = "true";
  await show(form.getAttribute("action"), { body, form });
  form.ariaBusy = null;
}

addEventListener("submit", (event) => {
  const form = event.target, fields = new URLSearchParams(new FormData(form, event.submitter));
  if (form.closest("header, .card")) return; // answers.js sends the cards
  event.preventDefault();
  if (form.ariaBusy) return;
  one("[type=search]", form)?.blur(); // typing is over, so refreshes may go on
  if (form.method === "get") show(`${form.action}?${new URLSearchParams([...fields].filter(([, value]) => value))}`, { form });
  else post(form, fields);
});

addEventListener("click", (event) => {
  const control = event.target.closest("a, button");
  for (const menu of all(".menu[open]")) menu.open = menu.contains(event.target);
  if (!control || event.ctrlKey || event.metaKey || event.shiftKey) return;
  if (control.matches("[data-dialog], [data-in-place]")) show(control.href);
  else if (control.id === "keep-looking") keepLooking(control);
  else if (control.matches("dialog [data-close]")) dialog.close();
  else return;
  event.preventDefault();
});

addEventListener("input", ({ target }) => {
  if (target.form) edited.add(target.form);
  if (target.id === "keys") localStorage.keys = target.checked;
  if (target.matches(".filters select")) target.form.requestSubmit();
});

addEventListener("keydown", (event) => {
  if (!one("#keys").checked || dialog.open || event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.target.matches(`${FIELDS}, select`)) return;
  const rows = all("#main .row"), at = rows.indexOf(document.activeElement);
  const next = { "/": one("[type=search]"), j: rows[at + 1], k: rows[at - 1] }[event.key];
  if (next) event.preventDefault();
  next?.focus();
});

addEventListener("visibilitychange", () => {
  if (!document.hidden) return refreshSoon();
  if (!one("#signed-out")) listen(one("#main").dataset.live);
});
for (const name of ["selectionchange", "focusin", "focusout", "input", "close"]) {
  addEventListener(name, showStatus, { capture: name !== "input" });
}
addEventListener("popstate", () => shown !== location.pathname + location.search && show(location.href));
for (const name of ["pointerdown", "pointerup", "pointercancel", "contextmenu"]) {
  addEventListener(name, ({ target }) => (pressing = name === "pointerdown" && !target.matches("select")));
}

setInterval(() => document.hidden || isBusy() || ageTimes(), 5000);
showFlash(...one("#flash").childNodes);
if (Object.keys(localStorage).some((key) => key.startsWith("answer "))) import(one("#notices").dataset.script);
listen(one("#main").dataset.live);
decorate();
for (const tab of all(".tabs [aria-current]")) tab.parentNode.scrollLeft = tab.offsetLeft - innerWidth / 3;
one("#keys").checked = localStorage.keys !== "false";
