// Shows times in the browser's zone if the reader has chosen that. The server writes and marks them in UTC: see times.py.
const TIME_FIELDS = "input:is([name=since], [name=until]):not([type=hidden])";
const DATE = /^\d{4}-\d\d-\d\d$/, TYPED_TIME = /^\d{4}-\d\d-\d\d[T ]\d\d:\d\d(:\d\d(\.\d{1,3})?)?(Z|[+-]\d\d:\d\d)$/;
const EXACT = /^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3}Z$/;
const BAR_START = /\d\d? \w{3}( \d\d:\d\d)? UTC(?!.* UTC)/;
const MONTHS = "Jan Feb Mar Apr May Jun Jul Aug Sep Oct Nov Dec".split(" ");
const BROWSER_ZONE = Intl.DateTimeFormat().resolvedOptions().timeZone ?? "the browser's zone";
const choice = document.querySelector("#local-times");
let isLocal = false;

// Each time has the offset of its own date, so the hour that daylight saving time repeats is unambiguous.
function local(text) {
  const at = new Date(text), minutes = -Math.round(at.getTimezoneOffset());
  const [date, clock] = new Date(+at + minutes * 60000).toISOString().slice(0, -1).split("T");
  const offset = (minutes < 0 ? "-" : "+") + new Date(Math.abs(minutes) * 60000).toISOString().slice(11, 16);
  const zone = minutes ? `UTC${offset.replace(/(?<sign>[+-])0/, "$<sign>").replace(":00", "")}` : "UTC";
  return { date, clock, zone, offset: minutes ? offset : "Z" };
}

const STYLES = {
  exact: ({ date, clock, offset }) => `${date} ${clock}${offset}`,
  second: ({ date, clock, zone }) => `${date} ${clock.slice(0, 8)} ${zone}`,
  minute: ({ date, clock, zone }) => `${date} ${clock.slice(0, 5)} ${zone}`,
  log: ({ date, clock, zone }) => `${date} ${clock} ${zone}`,
  "log-today": (time) => STYLES.log(time), // a day in UTC is parts of two days here
  bare: ({ date, clock }) => `${date} ${clock.slice(0, 8)}`,
  zone: ({ zone }) => zone,
  "other-day": ({ date, zone }, { origin }) => (date === local(+origin).date ? "" : `(${date} ${zone})`),
};
const barStart = ({ date, clock, zone }) => `${+date.slice(-2)} ${MONTHS[date.slice(-5, -3) - 1]} ${clock.slice(0, 5)} ${zone}`;
const typed = ({ date, clock, offset }) => `${date}T${clock.replace(/(:00)?\.000$/, "")}${offset}`;

// Rewrites an element's text or attribute, and keeps the server's for the way back.
function rewrite(element, attribute, convert) {
  const keptIn = `data-server-${attribute ?? "text"}`;
  const original = element.getAttribute(keptIn) ?? (attribute ? element.getAttribute(attribute) : element.textContent);
  const text = isLocal ? convert(original) : original;
  if (text === original && !element.hasAttribute(keptIn)) return;
  element.setAttribute(keptIn, original);
  if (attribute) element.setAttribute(attribute, text);
  else element.textContent = text;
}

function showTimes(root) {
  for (const time of root.querySelectorAll("time[data-style]")) {
    rewrite(time, null, (text) => (isTime(time.dateTime) ? STYLES[time.dataset.style](local(time.dateTime), time.dataset) : text));
  }
  for (const element of root.querySelectorAll("[title]:not(input)")) {
    rewrite(element, "title", (text) => (EXACT.test(text) && isTime(text) ? STYLES.exact(local(text.replace(" ", "T"))) : text));
  }
  for (const label of root.querySelectorAll("[data-bar]")) {
    rewrite(label, label.matches("svg") ? "aria-label" : null, (text) => text.replace(BAR_START, barStart(local(+label.dataset.bar))));
  }
  for (const field of root.querySelectorAll(TIME_FIELDS)) {
    // A date in an address means UTC, whoever opens it.
    rewrite(field, "value", (text) => ((DATE.test(text) || TYPED_TIME.test(text)) && isTime(text) ? typed(local(text.replace(" ", "T"))) : text));
    rewrite(field, "title", (hint) => hint.replace("UTC", BROWSER_ZONE));
  }
}

const isTime = (text) => !Number.isNaN(Date.parse(text.replace(" ", "T")));

// page.js announces each page that it has fetched, before any part of it is shown.
addEventListener("fetched", ({ detail: page }) => isLocal && showTimes(page));

// A typed date is sent as the start of that day here. The server refuses one that does not exist.
addEventListener("formdata", ({ target, formData }) => {
  for (const { name, value: text } of isLocal ? target.querySelectorAll(TIME_FIELDS) : []) {
    const value = text.trim(), midnight = `${value}T00:00`;
    if (DATE.test(value) && isTime(midnight) && local(midnight).date === value) formData.set(name, typed(local(midnight)));
  }
});

function choose(isChosen) {
  if (isChosen === isLocal) return;
  isLocal = isChosen;
  showTimes(document);
}

choice?.addEventListener("change", () => {
  choose(choice.checked);
  localStorage.localTimes = choice.checked;
});
document.querySelector("#browser-zone")?.replaceChildren(BROWSER_ZONE);
choose(localStorage.localTimes === "true");
if (choice) choice.checked = isLocal;
