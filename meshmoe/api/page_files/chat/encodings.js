// The menu in which the user chooses the encoding of an attached text file.

import { element } from "../format.js";

const ENCODINGS = {
  "utf-8": "Unicode", "windows-1252": "Western European", macintosh: "Western European for Mac", cp850: "Western European for DOS",
  cp437: "American for DOS", "iso-8859-15": "Western European for Unix", "windows-1250": "Central European",
  "mac-latin2": "Central European for Mac", cp852: "Central European for DOS", "iso-8859-2": "Central European for Unix",
  "windows-1257": "Baltic", cp775: "Baltic for DOS", "iso-8859-13": "Baltic for Unix", "windows-1251": "Cyrillic",
  "x-mac-cyrillic": "Cyrillic for Mac", ibm866: "Cyrillic for DOS", "koi8-r": "Cyrillic for Unix", "koi8-u": "Ukrainian for Unix",
  "windows-1253": "Greek", "mac-greek": "Greek for Mac", cp737: "Greek for DOS", "iso-8859-7": "Greek for Unix",
  "windows-1254": "Turkish", "mac-turkish": "Turkish for Mac", cp857: "Turkish for DOS", "windows-1255": "Hebrew",
  cp862: "Hebrew for DOS", "windows-1256": "Arabic", cp720: "Arabic for DOS", "windows-1258": "Vietnamese",
  "windows-874": "Thai", shift_jis: "Japanese", "euc-jp": "Japanese for Unix",
  "iso-2022-jp": "Japanese mail", "euc-kr": "Korean", gb18030: "Simplified Chinese", big5: "Traditional Chinese",
  "utf-16le": "Unicode", "utf-16be": "Unicode",
};
const SAMPLE_BYTES = 40;

/**
 * Return the menu of a file of the draft, with the likely encodings first and a sample of the file in each. `load` fetches
 * the file's content, and `choose` is called with the encoding that the user picks.
 */
export function encodingMenu(file, load, choose) {
  const { chosen, likely } = file.encoding;
  const optionOf = (label, sample = "") => {
    const name = label in ENCODINGS ? `${ENCODINGS[label]} (${label})` : label;
    return new Option(sample ? `${name}: ${sample}` : name, label);
  };
  const first = Object.entries({ ...likely, ...(chosen && !(chosen in ENCODINGS) ? { [chosen]: "" } : {}) });
  const others = Object.keys(ENCODINGS).filter((label) => !(label in likely)).map((label) => optionOf(label));
  const group = (label, children) => (children.length ? [element("optgroup", { attributes: { label }, children })] : []);
  const menu = element("select", { attributes: { "aria-label": `Encoding of ${file.name}` }, children: [
    ...(chosen ? [] : [Object.assign(new Option("Choose its encoding…", ""), { disabled: true })]),
    ...group("Likely", first.map(([label, sample]) => optionOf(label, sample))),
    ...group("Others", others),
  ] });
  menu.addEventListener("change", () => choose(menu.value));
  load(file).then(({ source }) => addSamples(others, atob(source)), () => {}); // the menu works without them
  return menu;
}

/** Add the first line that is not ASCII to each option. `bytes` has a character for each byte. */
function addSamples(options, bytes) {
  const first = Math.max(0, bytes.search(/[\x80-\xff]/));
  const start = Math.max(bytes.lastIndexOf("\n", first) + 1, first - SAMPLE_BYTES / 2);
  const sample = Uint8Array.from(bytes.slice(start, start + SAMPLE_BYTES), (byte) => byte.charCodeAt(0));
  for (const option of options) {
    try {
      option.text += `: ${new TextDecoder(option.value).decode(sample, { stream: true }).split(/[\r\n]/)[0]}`;
    } catch {
      // Browsers lack most code pages of DOS and of the Mac.
    }
  }
}
