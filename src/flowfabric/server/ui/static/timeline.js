// Selects a row by a click on its bar, and a time range by dragging. Links and a form do the same without it.
const DRAG_PX_MIN = 6;
const UNITS = [["d", 86400000], ["h", 3600000], ["m", 60000], ["s", 1000], ["ms", 1]];
const one = (selector) => document.querySelector(selector);
let pressedAt = null, hasDragged = false;

function percentAt(x) {
  const { left, width } = one("#axis").getBoundingClientRect();
  return Math.min(100, Math.max(0, (100 * (x - left)) / width));
}

// The axis is linear between the positions at which a break begins or ends.
function offsetAt(x) {
  const { dataset } = one("#timeline"), percent = percentAt(x);
  const [times, positions] = [dataset.times, dataset.positions].map((list) => list.trim().split(" ").map(Number));
  const next = positions.findIndex((position) => position > percent);
  if (next < 1) return times.at(-1);
  const part = (percent - positions[next - 1]) / (positions[next] - positions[next - 1]);
  return times[next - 1] + part * (times[next] - times[next - 1]);
}

// The server reads this with parse_duration_ms().
function offsetText(offset) {
  const counts = UNITS.map(([unit, size], index) => [Math.floor((offset % (UNITS[index - 1]?.[1] ?? Infinity)) / size), unit]);
  return counts.filter(([count]) => count).flat().join("") || "0s";
}

function drawBrush(from, to) {
  one("#brush").setAttribute("x", `${percentAt(Math.min(from, to))}%`);
  one("#brush").setAttribute("width", `${Math.abs(percentAt(to) - percentAt(from))}%`);
}

addEventListener("pointerdown", (event) => {
  hasDragged = false;
  pressedAt = event.button === 0 && event.pointerType !== "touch" && event.target.closest(".lane") ? event.clientX : null;
  if (pressedAt !== null) event.preventDefault(); // no text is selected
});

addEventListener("pointermove", ({ clientX }) => pressedAt === null || drawBrush(pressedAt, clientX));

addEventListener("pointerup", ({ clientX }) => {
  if (pressedAt === null) return;
  const [left, right] = [pressedAt, clientX].sort((a, b) => a - b), form = one("#range");
  pressedAt = null;
  drawBrush(0, 0);
  hasDragged = right - left >= DRAG_PX_MIN;
  if (!hasDragged) return;
  const from = Math.floor(offsetAt(left));
  form.elements.from.value = offsetText(from);
  form.elements.to.value = offsetText(Math.max(from + 1, Math.ceil(offsetAt(right))));
  form.requestSubmit();
});

addEventListener("click", ({ target }) => {
  if (!hasDragged && !target.closest("a") && getSelection().isCollapsed) target.closest(".call")?.querySelector(".row").click();
});

addEventListener("keydown", ({ key, target, altKey, ctrlKey, metaKey }) => {
  const toggle = target.closest(".caption")?.querySelector(".toggle");
  if (altKey || ctrlKey || metaKey) return;
  if (toggle && key === (toggle.ariaExpanded === "true" ? "ArrowLeft" : "ArrowRight")) toggle.click();
});
