// Pages work without this script. It adds live updates, dialogs, undo and keys.
const REFRESH_MS = 2000, UNDO_MS = 5000, SAID_MS = 10000;
const FIELDS = "input:not([type=checkbox]), textarea";
const one = (selector, root = document) => root.querySelector(selector);
const all = (selector, root = document) => [...root.querySelectorAll(selector)];
const dialog = one("dialog");
const edited = new WeakSet(); // forms with something unsent in them
const answers = new Map(); // form -> the answer that can still be undone
let latest, asking = 0, pressing = false, stream, refreshTimer, saidTimer;
let shown = location.pathname + location.search, refreshedAt = 0, clockOffset = 0;

// The only way in which a page changes. A newer request wins, but a POST is never aborted.
async function show(address, { body, form, refresh } = {}) {
  latest?.abort();
  const { signal } = (latest = new AbortController());
  if (!refresh) asking++;
  try {
    const headers = refresh ? { "FlowFabric-Refresh": "1" } : {};
    const response = await fetch(address, body ? { method: "POST", body, keepalive: true } : { signal, headers });
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    const main = one("#main", page), url = new URL(response.url);
    if (url.pathname.endsWith("/ui/sign-in") || (refresh && response.status === 404)) return location.reload();
    if (!main || (refresh && !response.ok)) throw new Error(response.statusText);
    if (one("#dialog-title", main)) return openDialog(main);
    edited.delete(form);
    if (dialog.contains(form ?? null)) dialog.close();
    if (signal.aborted || (refresh && isBusy())) refreshSoon();
    else {
      if (!refresh && url.pathname + url.search !== location.pathname + location.search) history.pushState(null, "", url);
      merge(page);
    }
    if (body) say(...one("#said", page).childNodes);
  } catch {
    refreshSoon();
    if (signal.aborted && !body) return;
    listen(null, "no connection");
    const words = "The server did not respond. It is safe to try again.";
    if (!refresh) dialog.open ? one("[role=alert]", dialog).replaceChildren(words) : say(words);
  } finally {
    if (!refresh) asking--;
  }
}

function merge(page) {
  const live = one("#main", page).dataset.live;
  const subject = (address) => address?.replace(/(after|frame)=[^&]*/g, "");
  const goesOn = stream && subject(live) === subject(one("#main").dataset.live);
  const callbacks = {
    beforeNodeMorphed: (node) => !edited.has(node) && !(goesOn && node.id === "output"),
    beforeAttributeUpdated: (name) => name !== "open" && name !== "style",
  };
  for (const id of ["#nav", "#main"]) Idiomorph.morph(one(id), one(id, page), { callbacks });
  document.title = page.title;
  shown = location.pathname + location.search;
  if (!goesOn) listen(live);
  decorate();
}

function openDialog(main) {
  dialog.replaceChildren(...main.childNodes);
  dialog.showModal();
  one("[autofocus]", dialog)?.focus();
}

function say(...words) {
  const said = one("#said");
  said.replaceChildren(...words);
  one("button", said)?.focus();
  clearTimeout(saidTimer);
  saidTimer = setTimeout(() => said.replaceChildren(), SAID_MS);
}

// Live updates

const isBusy = () =>
  asking || pressing || answers.size || dialog.open || !getSelection().isCollapsed || document.activeElement.matches(FIELDS);

function refreshSoon() {
  refreshTimer ??= setTimeout(async () => {
    refreshTimer = null;
    if (document.hidden) return;
    if (isBusy() || refreshedAt === null || Date.now() < refreshedAt + REFRESH_MS) return refreshSoon();
    refreshedAt = null; // under way: a slow server gets no second one
    await show(location.href, { refresh: true });
    refreshedAt = Date.now();
  }, 100);
}

function listen(address, otherwise = "") {
  const tell = (word) => (one("#connection").textContent = one("#connection").dataset.state = word);
  stream?.close();
  stream = address && !document.hidden ? new EventSource(address) : null;
  if (!stream) return tell(address ? "paused" : otherwise);
  stream.onopen = () => tell("live");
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

// Times age without asking the server. The words are those of formats.relative.
function ageTimes() {
  for (const time of all("time[data-at]")) {
    const ahead = (time.dataset.at - Date.now() - clockOffset) / 1000, seconds = Math.abs(ahead);
    const [size, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([size]) => seconds >= 2 * size) ?? [1, "s"];
    const length = `${Math.floor(seconds / size)} ${unit}`;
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
  form.classList.remove("pending");
}

function holdAnswer(form, body, button) {
  answers.set(form, { body, button, wasEdited: edited.has(form), timer: setTimeout(sendAnswer, UNDO_MS, form) });
  edited.add(form);
  form.classList.add("pending");
  one(".undo span", form).textContent = `“${button.textContent}” will be sent in 5 seconds`;
  one(".undo button", form).focus();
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
  if (control.matches("[data-dialog]")) show(control.href);
  else if (control.matches("dialog [data-close]")) dialog.close();
  else if (control.matches(".undo button") && answers.has(control.form)) {
    control.form.classList.remove("pending");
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
say(...one("#said").childNodes);
listen(one("#main").dataset.live);
decorate();
for (const tab of all(".tabs [aria-current]")) tab.parentNode.scrollLeft = tab.offsetLeft - innerWidth / 3;
one("#keys").checked = localStorage.keys !== "false";
