// Shows the question and sends the answer. The secret arrives in the URL fragment and is sent only in
// request bodies. Text is always inserted as text, never as markup.
"use strict";

const CLOSED = "This question is closed, or this link is not valid any more.";
const ANSWERED = "This question has already been answered. Nothing was changed.";
const UNCHECKED = "Thank you. Your answer was received. Its fields are checked once enough people have answered.";
const INVALID = "Nothing was recorded. Correct the marked fields, and answer again.";
const NOT_SENT = "Your answer may not have been received. Please send it again.";

const controls = new Map(); // field name -> element
const element = (id) => document.getElementById(id);
const make = (tag, properties) => Object.assign(document.createElement(tag), properties);
const showStatus = (text) => { element("status").textContent = text; };

// Splits the text of a JSON object into names and the texts of their values. Parsing would round numbers.
function membersOf(text = "{}") {
  const members = new Map();
  let depth = 0, name, start;
  for (const { 0: token, index } of text.matchAll(/"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\]:,]/g)) {
    if (depth === 1 && token === ":") start = index + 1;
    else if (depth === 1 && ",}".includes(token)) {
      if (start) members.set(name, text.slice(start, index));
      start = 0;
    } else if (depth === 1 && !start) name = JSON.parse(token);
    depth += "{[".includes(token) - "}]".includes(token);
  }
  return members;
}

function readLink() {
  // Move the secret from the address bar into the history entry's state, where it survives a reload.
  const secret = location.hash.slice(1) || history.state || "";
  history.replaceState(secret, "", location.pathname);
  const text = secret.replace(/-/g, "+").replace(/_/g, "/");
  const bytes = Uint8Array.from(atob(text), (letter) => letter.charCodeAt(0));
  const json = new TextDecoder().decode(bytes), link = JSON.parse(json);
  link.c = membersOf(json).get("c");
  if (!link.e || !link.w || !link.t) throw new Error("incomplete");
  return link;
}

// The payload is JSON text.
async function post(path, link, { payload, ...more }) {
  const body = JSON.stringify({ execution_id: link.e, waitpoint_id: link.w, token: link.t, who: link.p, ...more });
  const response = await fetch(path, {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: payload ? `${body.slice(0, -1)},"payload":${payload}}` : body,
    credentials: "omit",
    cache: "no-store",
    referrerPolicy: "no-referrer",
  });
  const text = await response.text();
  return { status: response.status, body: JSON.parse(text), text };
}

async function send(link, answer) {
  const who = link.p || element("who").value.trim();
  if (!who) {
    element("who").focus();
    return "Please enter your name.";
  }
  if (answer.approved !== false && !element("form").reportValidity()) return "";
  const { status, body } = await post("answer", link, { name: link.n, who, ...answer });
  showErrors(body.field_errors || {});
  if (document.querySelector("[aria-invalid=true]")) return INVALID;
  if (status === 400 && body.details && body.details.field === "payload") {
    return `This answer is not valid. ${body.details.rule}`;
  }
  if (status === 429 || status >= 500) return NOT_SENT;
  element("form").hidden = true;
  if (status === 200 && !body.duplicate) {
    const decision = { true: "You approved.", false: "You refused." }[answer.approved];
    element("recorded").textContent = [decision, body.recorded].filter(Boolean).join("\n");
  }
  if (status === 200 && link.hasValidators && body.effect === "appended_to_waitpoint") return UNCHECKED;
  if (status === 200 && !body.duplicate) return "Thank you. Your answer was received.";
  if (status === 200 || body.code === "idempotency_conflict") return ANSWERED;
  return `Your answer was not recorded. ${CLOSED}`;
}

function addButton(link, label, answerOf) {
  const button = make("button", { type: "button", textContent: label });
  button.addEventListener("click", async () => {
    const buttons = document.querySelectorAll("button");
    for (const other of buttons) other.disabled = true;
    showStatus(await send(link, answerOf()).catch(() => NOT_SENT));
    for (const other of buttons) other.disabled = false;
  });
  element("choices").append(button);
}

// The server has chosen the element and its attributes, as it does for the forms of the web page.
function addField(field, index) {
  if (field.kind === "hidden") return () => [field.name, field.default];
  const input = make(field.tag, { id: `field-${index}`, name: `answer.${field.name}`, required: field.required });
  for (const [name, value] of Object.entries(field.attributes)) input.setAttribute(name, value);
  if (field.tag === "select") input.append(...["", ...field.options].map((option) => new Option(option, option)));
  if (field.kind === "boolean") input.checked = field.default === "true";
  else input.value = field.default;
  if (field.read_only) input[["boolean", "choice"].includes(field.kind) ? "disabled" : "readOnly"] = true;
  const label = field.kind === "json" ? `${field.label} (JSON)` : field.label;
  const error = make("p", { id: `${input.id}-error`, className: "error" });
  const hint = make("p", { id: `${input.id}-hint`, className: "hint", textContent: field.description });
  input.setAttribute("aria-describedby", `${error.id} ${hint.id}`);
  element("fields").append(make("label", { htmlFor: input.id, textContent: label }), input, error, hint);
  controls.set(field.name, input);
  return () => [field.name, field.kind === "boolean" ? String(input.checked) : input.value];
}

function showErrors(errors) {
  const messages = new Map(Object.entries(errors));
  for (const [name, input] of controls) {
    element(`${input.id}-error`).textContent = messages.get(name) ?? "";
    input.setAttribute("aria-invalid", messages.has(name));
  }
  document.querySelector("[aria-invalid=true]")?.focus();
}

function showForm(link, question) {
  const choices = [...membersOf(link.c)];
  element("text").hidden = element("text-label").hidden = choices.length > 0 || Boolean(question.fields);
  if (choices.length) {
    for (const [label, payload] of choices) addButton(link, label, () => ({ payload }));
  } else if (question.fields) {
    const readers = question.fields.map(addField);
    const form = () => Object.fromEntries(readers.map((read) => read()));
    const buttons = question.is_approval ? [["Approve", true], ["Refuse", false]] : [["Send", null]];
    for (const [label, approved] of buttons) addButton(link, label, () => ({ form: form(), approved }));
  } else {
    addButton(link, "Send", () => ({ payload: JSON.stringify(element("text").value) }));
  }
  if (link.p) Object.assign(element("who"), { value: link.p, readOnly: true });
  element("form").addEventListener("submit", (event) => event.preventDefault());
  element("form").hidden = false;
  return question.expires_at ? `Please answer by ${new Date(question.expires_at).toLocaleString()}.` : "";
}

async function begin() {
  const link = readLink();
  const { status, body, text } = await post("question", link, {}).catch(() => ({ status: 503 }));
  if (status === 429 || status >= 500) return "The server is not responding. Please open the link again later.";
  if (status !== 200) return CLOSED;
  if (body.question || link.q) element("question").textContent = body.question || link.q;
  if (!link.n) link.n = body.required_signal_names[0] || "answer";
  link.c ??= membersOf(text).get("choices");
  link.hasValidators = body.has_validators;
  return body.is_answered ? ANSWERED : showForm(link, body);
}

// Another link opened in this tab differs only in its fragment, which does not trigger a page load.
addEventListener("hashchange", () => location.reload());
begin().then(showStatus, () => showStatus("This link is incomplete. Please open the full link that you received."));
