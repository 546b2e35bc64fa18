// Sends the answers of cards after a time to undo, and tells their authors whether they were recorded.
// Each answer has a receipt in localStorage until its outcome has been seen, so a later page can ask for it.
const { all, awaitSignIn, edited, isSignedOut, make, one, ownMain, parse, refreshSoon, request, show, showFlash, showStatus } =
  await import(document.querySelector("#page-script").src); // its address has a version

const UNDO_MS = 5000, ARRIVAL_MS = 5000, RETRY_MS = 500, SUBJECT_CHARS = 120;
const notices = one("#notices");
const PREFIX = `answer ${JSON.stringify(notices.dataset.user)} `;
const held = new Map(); // form -> the answer that can still be undone
const unconfirmed = new WeakMap(); // form -> the answer that got no response
const followed = new Set(); // the receipts whose outcome this page has or awaits
const keyOf = (form) => PREFIX + form.id;

// crypto.randomUUID() exists only with HTTPS.
const newId = () => "xxxxxxxx-xxxx-4xxx-8xxx-xxxxxxxxxxxx".replace(/x/g, () => (crypto.getRandomValues(new Uint8Array(1))[0] % 16).toString(16));

// An answer that waits to be sent stays in view, so that a mistake can be seen and undone.
function setPending(form, isPending) {
  form.classList.toggle("pending", isPending);
  for (const fields of all(".fields", form)) fields.inert = isPending;
  showStatus();
}

async function hold(form, button) {
  const body = new URLSearchParams(new FormData(form, button)), fields = `${body}`;
  // The same receipt makes it safe to repeat an answer that may have arrived.
  body.set("receipt", unconfirmed.get(form)?.fields === fields ? unconfirmed.get(form).body.get("receipt") : newId());
  const answer = { body, fields, button, wasEdited: edited.has(form), timer: setTimeout(send, UNDO_MS, form) };
  held.set(form, answer);
  edited.add(form);
  setPending(form, true);
  one(".undo span", form).textContent = `“${button.textContent}” will be sent in 5 seconds`;
  one(".undo button", form).focus();
  // An answer that cannot succeed is reported at once. Sending it reports a lost connection.
  const outcome = await post(form, new URLSearchParams([...body, ["check", "1"]])).catch(() => null);
  if (!outcome || held.get(form) !== answer) return;
  keepReceipt(form, release(form).body);
  finish(form, answer, outcome);
}

function release(form) {
  const answer = held.get(form);
  clearTimeout(answer.timer);
  held.delete(form);
  return answer;
}

async function send(form) {
  const answer = release(form);
  one(".undo span", form).textContent = "Sending…";
  keepReceipt(form, answer.body);
  const outcome = await post(form, answer.body).catch(() => null);
  if (outcome) return finish(form, answer, outcome);
  unconfirmed.set(form, answer);
  followed.delete(answer.body.get("receipt"));
  setPending(form, false);
  showNotice(keyOf(form), `${subjectOf(form)} may not have been recorded, because the server did not respond. It is safe to send it again.`);
  refreshSoon();
}

// Returns the outcome, or null for an answer that has passed its check. Throws if the outcome is unknown.
async function post(form, body) {
  // The server redirects such a request only to the sign-in, as a proxy does.
  const response = await request(form.getAttribute("action"), { body, redirect: "manual" });
  if (response.status === 204) return null;
  if (response.status >= 500) throw new Error(response.statusText);
  const receipt = await response.clone().json().catch(() => null);
  if (typeof receipt?.counts === "boolean") return receipt;
  const page = parse(await response.text()), lost = `${subjectOf(form)} was not recorded`;
  if (page.getElementById(form.id)) return { card: page.getElementById(form.id) };
  if (ownMain(page)) return { message: `${lost}. ${one("[role=alert]", page).textContent}` };
  if (await isSignedOut()) return { message: `${lost}, because your sign-in had ended.`, isSignedOut: true };
  return { message: `${lost}: the request was refused. Try again.` };
}

function subjectOf(form) {
  const question = one("h2", form).textContent;
  return `Your answer to “${question.slice(0, SUBJECT_CHARS)}${question.length > SUBJECT_CHARS ? "…" : ""}”`;
}

async function finish(form, answer, outcome) {
  unconfirmed.delete(form);
  if (outcome.counts) {
    edited.delete(form);
    await show(location.href);
  } else if (!answer.wasEdited) edited.delete(form);
  setPending(form, false);
  if (outcome.card) {
    showErrors(form, outcome.card);
    if (!document.hidden) localStorage.removeItem(keyOf(form));
    return;
  }
  report(keyOf(form), answer.body.get("receipt"), outcome);
  if (outcome.isSignedOut) awaitSignIn();
  else if (!outcome.counts) refreshSoon();
}

// Shows a refused answer in its card. The card counts as edited, so that a refresh keeps its values.
function showErrors(form, refused) {
  const card = document.importNode(refused, true);
  one("[autofocus]", card)?.removeAttribute("autofocus"); // it applies only when a page loads
  form.replaceWith(card);
  edited.add(card);
  (one("[aria-invalid]", card) ?? one("[name=pressed]", card))?.focus();
}

// Receipts

// A receipt has neither the question nor the answer, which may be confidential.
function keepReceipt(form, body) {
  const id = body.get("receipt"), url = new URL(form.getAttribute("action"), location);
  const query = new URLSearchParams({ receipt: id, by: body.get("by")?.trim() ?? "" });
  followed.add(id);
  noticeOf(keyOf(form))?.remove();
  localStorage.setItem(keyOf(form), JSON.stringify({ id, address: `${url.pathname}/receipt?${query}`, sentAt: Date.now() }));
}

// A lost answer is reported on every page until its notice is dismissed, or the question is answered again.
function report(key, id, { counts, message }) {
  if (!counts) return showNotice(key, message);
  noticeOf(key)?.remove();
  if (document.hidden) return followed.delete(id);
  localStorage.removeItem(key);
  showFlash(message);
}

async function follow(key) {
  const { id, address, sentAt } = JSON.parse(localStorage.getItem(key));
  if (followed.has(id)) return;
  followed.add(id);
  try {
    for (;;) {
      const response = await request(address, { redirect: "manual" });
      const isGone = response.status === 404;
      const outcome = isGone ? { message: "The run that you answered last no longer exists.", is_final: true } : await response.json();
      if (!isGone && !response.ok) throw new Error(response.statusText);
      if (!localStorage.getItem(key)?.includes(id)) return;
      if (outcome.is_final || Math.abs(Date.now() - sentAt) > ARRIVAL_MS) return report(key, id, outcome);
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  } catch {
    followed.delete(id);
  }
}

const followAll = () => Object.keys(localStorage).filter((key) => key.startsWith(PREFIX)).forEach(follow);
const noticeOf = (key) => all("p", notices).find((notice) => notice.dataset.key === key);

function showNotice(key, message) {
  const notice = make("p", { role: "alert" });
  const onclick = () => {
    localStorage.removeItem(key);
    notice.remove();
  };
  notice.dataset.key = key;
  notice.append(make("span", { textContent: message }), make("button", { textContent: "Dismiss", onclick }));
  noticeOf(key)?.remove();
  notices.prepend(notice);
}

addEventListener("submit", (event) => {
  if (!event.target.matches(".card")) return;
  event.preventDefault();
  if (!event.target.matches(".pending")) hold(event.target, event.submitter);
});

addEventListener("click", ({ target }) => {
  const form = target.closest(".undo button")?.form;
  if (!held.has(form)) return;
  const { button, wasEdited } = release(form);
  if (!wasEdited) edited.delete(form);
  setPending(form, false);
  button.focus();
});

const sendAll = () => [...held.keys()].forEach(send);
addEventListener("pagehide", sendAll);
addEventListener("visibilitychange", () => (document.hidden ? sendAll() : followAll()));
addEventListener("shown", followAll);
addEventListener("storage", ({ key }) => noticeOf(key)?.remove()); // another tab has dismissed or repeated it
followAll();
