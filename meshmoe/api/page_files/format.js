// Formats sizes, rates and times with the same units as `meshmoe status`, and builds the elements that all views use.

export function size(bytes) {
  let value = bytes;
  for (const unit of ["B", "KiB", "MiB", "GiB", "TiB"]) {
    if (Math.abs(value) < 1000 || unit === "TiB") return `${unit === "B" ? value : three(value)} ${unit}`;
    value /= 1024;
  }
  return "";
}

export function rate(bytesPerSecond) {
  let value = bytesPerSecond * 8;
  for (const unit of ["bit/s", "kbit/s", "Mbit/s", "Gbit/s"]) {
    if (Math.abs(value) < 1000 || unit === "Gbit/s") return `${three(value)} ${unit}`;
    value /= 1000;
  }
  return "";
}

export function duration(seconds) {
  if (seconds >= 1) return `${three(seconds)} s`;
  if (seconds >= 0.001) return `${three(seconds * 1e3)} ms`;
  return `${three(seconds * 1e6)} µs`;
}

export function percent(share) {
  return `${Math.round(share * 100)} %`;
}

/** Make a sentence of one of the node's messages. A name at its beginning keeps its spelling. */
export function sentence(text) {
  const begun = /^(the|this|that|a|an|another|no|cannot|there)\s/.test(text) ? text[0].toUpperCase() + text.slice(1) : text;
  return /[.?…]$/.test(begun) ? begun : `${begun}.`;
}

/** Show the node's words with quotation marks around the commands in them. */
export const quoted = (text) => text.replace(/`([^`]*)`/g, "“$1”");

/** Set an element's text only if it differs, because screen readers announce every assignment. */
export function setText(shown, text) {
  if (shown.textContent !== text) shown.textContent = text;
}

export function three(value) {
  return String(Number(value.toPrecision(3)));
}

/** Create an element with text, attributes and children. The text is never parsed as markup. */
export function element(name, { text = "", className = "", attributes = {}, children = [] } = {}) {
  const made = document.createElement(name);
  if (className) made.className = className;
  if (text) made.textContent = text;
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.append(...children);
  return made;
}

export function button(text, act, className = "quiet") {
  const made = element("button", { text, className, attributes: { type: "button" } });
  made.addEventListener("click", act);
  return made;
}

/** Call `act` for Enter, but not for Shift+Enter, nor for the Enter that confirms a word in an input method. */
export function onEnter(field, act) {
  field.addEventListener("keydown", (event) => {
    // Safari ends the composition before this event, which then has only the key code 229 to show it.
    if (event.key !== "Enter" || event.shiftKey || event.isComposing || event.keyCode === 229) return;
    event.preventDefault();
    act();
  });
}

const confirmations = new WeakMap(); // for each button that has copied, its own `label` and the `timer` that brings it back

/** Copy `text` and confirm it on `pressed`. Over plain HTTP from another machine, only the legacy clipboard API works. */
export async function copyText(text, pressed) {
  const confirmation = confirmations.get(pressed) ?? { label: pressed.textContent };
  confirmations.set(pressed, confirmation);
  try {
    if (navigator.clipboard) await navigator.clipboard.writeText(text);
    else {
      const field = element("textarea", { className: "visually-hidden" });
      field.value = text;
      pressed.after(field);
      field.select();
      document.execCommand("copy");
      field.remove();
      pressed.focus();
    }
    pressed.textContent = "Copied";
  } catch {
    pressed.textContent = "Not allowed";
  }
  clearTimeout(confirmation.timer);
  confirmation.timer = setTimeout(() => { pressed.textContent = confirmation.label; }, 1500);
}

/** Return the color of the node at this index in the status. */
export function nodeColour(index) {
  return getComputedStyle(document.documentElement).getPropertyValue(`--node-${index % 8}`).trim();
}

export function colour(name) {
  return getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
}

/** The phases in which a node takes requests, but has no shared model in memory. */
export const RESTING = new Set(["idle", "asleep"]);

export const GONE = new Set(["dead", "left"]);

/** Return the name of the units that are spread over nodes: experts, or slices for a dense model. */
export const partWord = (status) => (status.model?.dense ? "slice" : "expert");
