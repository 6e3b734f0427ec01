// Decodes text files as editors save them: in Unicode, or in one of the code pages that came before it.

const SAMPLE_CHARS = 60;

// Each has its name, its label, and the languages for which Windows saves files in it.
const ENCODINGS = [
  ["windows-1252", "Western", ""],
  ["windows-1250", "Central European", "bs cs hr hu pl ro sk sl sq"],
  ["windows-1251", "Cyrillic", "be bg kk mk ru sr uk"],
  ["windows-1253", "Greek", "el"],
  ["windows-1254", "Turkish", "az tr"],
  ["windows-1255", "Hebrew", "he"],
  ["windows-1256", "Arabic", "ar fa ur"],
  ["windows-1257", "Baltic", "et lt lv"],
  ["windows-1258", "Vietnamese", "vi"],
  ["windows-874", "Thai", "th"],
  ["big5", "Traditional Chinese", "zh-tw zh-hk"],
  ["gb18030", "Simplified Chinese", "zh"],
  ["shift_jis", "Japanese", "ja"],
  ["euc-kr", "Korean", "ko"],
  ["euc-jp", "Japanese (Unix)", ""],
  ["koi8-r", "Cyrillic (Unix)", ""],
  ["iso-8859-2", "Central European (Unix)", ""],
  ["macintosh", "Western (Mac)", ""],
];

function decoded(bytes, encoding) {
  try {
    return new TextDecoder(encoding, { fatal: true }).decode(bytes).replace(/\r\n?/g, "\n");
  } catch {
    return null;
  }
}

/** Return the text of a file in UTF-8 or UTF-16, or null for another encoding. Throws if it is empty or not text. */
export function unicodeText(bytes) {
  const marked = { "255,254": "utf-16le", "254,255": "utf-16be" }[bytes.subarray(0, 2).join()];
  const text = decoded(bytes, marked ?? "utf-8");
  if (/[\0-\x06\x10-\x19]/.test(text ?? decoded(bytes, "windows-1252"))) {
    throw new Error("is not plain text, a PDF or a Word file: save it as one of these, or paste its text.");
  }
  if (text?.trim() === "") throw new Error("is empty.");
  return text;
}

/** Return the readings of a legacy file, each with a sample in which it differs. At most one of them is likely. */
export function decodings(bytes) {
  const language = navigator.language.toLowerCase();
  const [usual] = ENCODINGS.find(([, , used]) => used.split(" ").some((one) => one && `${language}-`.startsWith(`${one}-`))) ?? ENCODINGS[0];
  return ENCODINGS.flatMap(([name, label]) => {
    const text = decoded(bytes, name);
    if (text === null) return [];
    const start = Math.max(0, text.search(/[^\0-\x7f]/) - SAMPLE_CHARS / 4);
    // Western languages have few other letters in a row. Cyrillic or Chinese text would become nonsense.
    const isLikely = name === usual && (name !== "windows-1252" || !/[^\0-\x7f]{4}/.test(text));
    return [{ label, text, isLikely, sample: text.slice(start, start + SAMPLE_CHARS).replace(/\s+/g, " ") }];
  });
}
