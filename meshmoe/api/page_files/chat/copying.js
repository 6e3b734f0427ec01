// Copies a selection in an answer as it is shown. A browser would add the buttons of code, and drop the numbers of lists.

import { element } from "../format.js";

/** Handle a copy event. Formulas are copied whole and as TeX, because their characters lack the structure. */
export function copyAsShown(event) {
  const selection = getSelection();
  if (selection.isCollapsed) return;
  const range = selection.getRangeAt(0);
  const selected = (selector) => [...document.querySelectorAll(selector)].filter((one) => range.intersectsNode(one));
  const formulas = selected(".formula");
  const items = selected("li[data-marker]").filter((item) => showsMarker(range, item));
  if (!formulas.length && !items.length && !selected(".code .caption").length) return;
  if (formulas[0]?.contains(range.startContainer)) range.setStartBefore(formulas[0]);
  if (formulas.at(-1)?.contains(range.endContainer)) range.setEndAfter(formulas.at(-1));
  if (items[0]?.contains(range.startContainer)) range.setStartBefore(items[0]);
  const typeset = formulas.map((one) => [...one.childNodes]);
  for (const one of formulas) one.replaceChildren(element("span", { text: one.dataset.source, className: "unset" }));
  const markers = items.map((item) => {
    const marker = element("span", { text: `${item.dataset.marker} ` });
    (item.firstChild?.nodeName === "P" ? item.firstChild : item).prepend(marker);
    return marker;
  });
  document.body.classList.add("copying");
  event.clipboardData.setData("text/plain", selection.toString().trim());
  document.body.classList.remove("copying");
  markers.forEach((marker) => marker.remove());
  formulas.forEach((one, i) => one.replaceChildren(...typeset[i]));
  event.preventDefault();
}

/** Return whether a range has the beginning of a list's item, and is more than some words within it. */
function showsMarker(range, item) {
  const part = document.createRange();
  part.selectNodeContents(item);
  if (item.contains(range.startContainer)) {
    part.setEnd(range.startContainer, range.startOffset);
    return !part.toString() && !item.contains(range.endContainer);
  }
  if (item.contains(range.endContainer)) part.setEnd(range.endContainer, range.endOffset);
  return Boolean(part.toString());
}
