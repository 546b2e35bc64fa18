// Adds live updates, dialogs, undo and keyboard shortcuts. All pages also work without this script.
const REFRESH_MS = 2000, UNDO_MS = 5000, FLASH_MS = 10000;
const KEEPALIVE_BYTES = 60000; // browsers refuse a larger request that may outlive its page
const FIELDS = "input:not([type=checkbox]), textarea";
const one = (selector, root = document) => root.querySelector(selector);
const all = (selector, root = document) => [...root.querySelectorAll(selector)];
const dialog = one("dialog");
const edited = new WeakSet(); // forms with unsent input
const answers = new Map(); // form -> the answer that can still be undone
let latest, activeRequests = 0, pressing = false, stream, refreshTimer, flashTimer;
let shown = location.pathname + location.search, refreshedAt = 0, clockOffset = 0, isLooking = false;

// Fetches a page and merges it into the document. A newer request aborts an older one, except for a POST.
async function show(address, { body, form, refresh, replace } = {}) {
  latest?.abort();
  const { signal } = (latest = new AbortController());
  if (!refresh) activeRequests++;
  try {
    const headers = refresh ? { "FlowFabric-Refresh": "1" } : {};
    const keepalive = `${body}`.length < KEEPALIVE_BYTES;
    const response = await fetch(address, body ? { method: "POST", body, keepalive } : { signal, headers });
    const page = parse(await response.text());
    const main = one("#main", page), url = new URL(response.url);
    if (!body) url.hash = new URL(address, location).hash;
    if (url.pathname.endsWith("/ui/sign-in") || (refresh && response.status === 404)) return location.reload();
    if (!main || (refresh && !response.ok)) throw new Error(response.statusText);
    if (one("#dialog-title", main)) return openDialog(main);
    const refused = body && !response.ok && form.id && page.getElementById(form.id);
    if (refused) return showErrors(form, refused);
    edited.delete(form);
    if (dialog.contains(form ?? null)) dialog.close();
    if (signal.aborted || (refresh && isBusy())) refreshSoon();
    else {
      if (!refresh && url.pathname + url.search !== location.pathname + location.search) history[replace ? "replaceState" : "pushState"](null, "", url);
      merge(page);
    }
    if (body) showFlash(...one("#flash", page).childNodes);
  } catch {
    refreshSoon();
    if (signal.aborted && !body) return;
    listen(null, "no connection");
    const message = "The server did not respond. It is safe to try again.";
    if (!refresh) dialog.open ? one("[role=alert]", dialog).replaceChildren(message) : showFlash(message);
  } finally {
    if (!refresh) activeRequests--;
  }
}

function parse(html) {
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

// Shows a refused answer in its card. The card counts as edited, so that a refresh keeps its values.
function showErrors(form, refused) {
  const card = document.importNode(refused, true);
  one("[autofocus]", card)?.removeAttribute("autofocus"); // it applies only when a page loads
  form.replaceWith(card);
  edited.add(card);
  (one("[aria-invalid]", card) ?? one("[name=pressed]", card)).focus();
}

function showFlash(...nodes) {
  const flash = one("#flash");
  flash.replaceChildren(...nodes);
  one("button", flash)?.focus();
  clearTimeout(flashTimer);
  flashTimer = setTimeout(() => flash.replaceChildren(), FLASH_MS);
}

// Live updates

const isBusy = () =>
  activeRequests || pressing || answers.size || dialog.open || !getSelection().isCollapsed || document.activeElement.matches(FIELDS);

function refreshSoon() {
  refreshTimer ??= setTimeout(async () => {
    refreshTimer = null;
    if (document.hidden) return;
    if (isBusy() || refreshedAt === null || Date.now() < refreshedAt + REFRESH_MS) return refreshSoon();
    refreshedAt = null; // marks a refresh in progress, so that a slow server gets one at a time
    await show(location.href, { refresh: true });
    refreshedAt = Date.now();
  }, 100);
}

function listen(address, idleStatus = "") {
  const setStatus = (status) => (one("#connection").textContent = one("#connection").dataset.state = status);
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
  setPending(form, false);
}

// An answer that waits to be sent stays in view, so that a mistake can be seen and undone.
function setPending(form, isPending) {
  form.classList.toggle("pending", isPending);
  for (const fields of all(".fields", form)) fields.inert = isPending;
}

function holdAnswer(form, body, button) {
  answers.set(form, { body, button, wasEdited: edited.has(form), timer: setTimeout(sendAnswer, UNDO_MS, form) });
  edited.add(form);
  setPending(form, true);
  one(".undo span", form).textContent = `“${button.textContent}” will be sent in 5 seconds`;
  one(".undo button", form).focus();
  checkAnswer(form, body).catch(() => {}); // sending it reports a lost connection
}

// Shows an invalid answer at once. After the five seconds, its author may have left.
async function checkAnswer(form, body) {
  const response = await fetch(form.getAttribute("action"), { method: "POST", body: new URLSearchParams([...body, ["check", "1"]]) });
  if (response.status !== 400) return;
  const refused = parse(await response.text()).getElementById(form.id);
  if (!refused || answers.get(form)?.body !== body) return;
  takeAnswer(form);
  showErrors(form, refused);
}

function takeAnswer(form) {
  const answer = answers.get(form);
  clearTimeout(answer.timer);
  answers.delete(form);
  return answer;
}

function sendAnswer(form) {
  one(".undo span", form).textContent = "Sending…";
  post(form, takeAnswer(form).body);
}

const sendAnswers = () => [...answers.keys()].forEach(sendAnswer);

addEventListener("submit", (event) => {
  const form = event.target, fields = new URLSearchParams(new FormData(form, event.submitter));
  if (form.closest("header")) return;
  event.preventDefault();
  if (form.ariaBusy || answers.has(form)) return;
  one("[type=search]", form)?.blur(); // typing is over, so refreshes may go on
  if (form.method === "get") show(`${form.action}?${new URLSearchParams([...fields].filter(([, value]) => value))}`, { form });
  else if (one(".undo", form)) holdAnswer(form, fields, event.submitter);
  else post(form, fields);
});

addEventListener("click", (event) => {
  const control = event.target.closest("a, button");
  for (const menu of all(".menu[open]")) menu.open = menu.contains(event.target);
  if (!control || event.ctrlKey || event.metaKey || event.shiftKey) return;
  if (control.matches("[data-dialog], [data-in-place]")) show(control.href);
  else if (control.id === "keep-looking") keepLooking(control);
  else if (control.matches("dialog [data-close]")) dialog.close();
  else if (control.matches(".undo button") && answers.has(control.form)) {
    setPending(control.form, false);
    const { button, wasEdited } = takeAnswer(control.form);
    if (!wasEdited) edited.delete(control.form);
    button.focus();
  } else return;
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
  sendAnswers();
  listen(one("#main").dataset.live);
});
addEventListener("pagehide", sendAnswers);
addEventListener("popstate", () => shown !== location.pathname + location.search && show(location.href));
for (const name of ["pointerdown", "pointerup", "pointercancel", "contextmenu"]) {
  addEventListener(name, ({ target }) => (pressing = name === "pointerdown" && !target.matches("select")));
}

setInterval(() => document.hidden || isBusy() || ageTimes(), 5000);
showFlash(...one("#flash").childNodes);
listen(one("#main").dataset.live);
decorate();
for (const tab of all(".tabs [aria-current]")) tab.parentNode.scrollLeft = tab.offsetLeft - innerWidth / 3;
one("#keys").checked = localStorage.keys !== "false";
