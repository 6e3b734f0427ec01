// Attached files: reads them for the node, and shows those that it has. A scanned PDF is one attachment with its pages.

import { call, reason } from "../feed.js";
import { button, element, size } from "../format.js";

const BYTES_MAX = 32 << 20; // the node takes 64 MiB in a request, and base64 adds a third
const IMAGE_STARTS = { png: /^\x89PNG/, jpeg: /^\xff\xd8\xff/, gif: /^GIF8[79]a/, webp: /^RIFF....WEBP/s };
const OTHER_IMAGE_NAME = /\.(hei[cf]|avif|bmp|tiff?|jxl)$/i;

const ENCODINGS = {
  "utf-8": "Unicode", "windows-1252": "Western European", "windows-1250": "Central European", "windows-1257": "Baltic",
  "windows-1251": "Cyrillic", "koi8-r": "Cyrillic", "windows-1253": "Greek", "windows-1254": "Turkish", "windows-1255": "Hebrew",
  "windows-1256": "Arabic", "windows-1258": "Vietnamese", "windows-874": "Thai", shift_jis: "Japanese", "euc-jp": "Japanese",
  "euc-kr": "Korean", gb18030: "Simplified Chinese", big5: "Traditional Chinese", macintosh: "Excel for Mac",
  ibm866: "Cyrillic for DOS", "iso-2022-jp": "Japanese mail", "utf-16le": "Unicode", "utf-16be": "Unicode",
};
const SAMPLE_BYTES = 40;

/**
 * Return what a model gets of a file, as the node stores it, and its `encoding` if that is given or guessed. Throws an
 * Error whose message follows the file's name, and which has `needsEncoding` if the user must choose one.
 */
export async function contentOf(file, takesImages, encoding = "") {
  if (file.size > BYTES_MAX) throw new Error(`is larger than ${size(BYTES_MAX)}: attach a part of it.`);
  const start = String.fromCharCode(...new Uint8Array(await file.slice(0, 12).arrayBuffer().catch(unreadable)));
  const format = Object.keys(IMAGE_STARTS).find((name) => IMAGE_STARTS[name].test(start));
  const isImage = format || OTHER_IMAGE_NAME.test(file.name) || (file.type.startsWith("image/") && file.type !== "image/svg+xml");
  if (isImage && !takesImages) throw new Error("is an image, and this model reads only text.");
  if (isImage) return { name: file.name, images: [await imageUrl(file, format)] };
  const type = encoding ? `text/plain;charset=${encoding}` : "";
  const body = { filename: "", images: takesImages, file_data: await dataUrl(new Blob([file], { type })) };
  try {
    const { text, notes, images, guessed_encoding: guessed } = await call("v1/documents/text", "POST", body);
    return { name: file.name, text, notes, images, encoding: encoding || guessed };
  } catch (error) {
    const needsEncoding = error.code === "unknown_encoding";
    let message = error.code === "invalid_file" ? `${error.message.trim()}.` : `cannot be read: ${reason(error)}.`;
    if (needsEncoding) message = `${error.message.trim().split(":")[0]}.`; // the menu replaces the advice for programs
    throw Object.assign(new Error(message, { cause: error }), { needsEncoding });
  }
}

/** Return a menu of encodings, with a sample of the file in each. `choose` is called with the one that the user picks. */
export function encodingMenu({ file, encoding }, choose) {
  const options = Object.entries(ENCODINGS).map(([label, name]) => new Option(`${name} (${label})`, label));
  const menu = element("select", { attributes: { "aria-label": `Encoding of ${file.name}` }, children: options });
  if (!(encoding in ENCODINGS)) menu.prepend(new Option(encoding || "Choose its encoding…", encoding));
  menu.value = encoding;
  menu.addEventListener("change", () => choose(menu.value));
  file.arrayBuffer().then((buffer) => {
    const bytes = new Uint8Array(buffer);
    const first = Math.max(0, bytes.findIndex((byte) => byte > 0x7f));
    const start = Math.max(bytes.lastIndexOf(0x0a, first) + 1, first - SAMPLE_BYTES / 2);
    for (const option of options) {
      const sample = new TextDecoder(option.value).decode(bytes.subarray(start, start + SAMPLE_BYTES), { stream: true });
      option.text += `: ${sample.split(/[\r\n]/)[0]}`;
    }
  }, () => {}); // choosing one reports that the file is gone
  return menu;
}

/** Show a file that waits for its encoding, with a button that removes it. */
export function undecodedFile(source, choose, remove) {
  const made = button(`${source.file.name} ×`, remove, "chip");
  made.ariaLabel = `Remove ${source.file.name}`;
  const question = element("span", { text: source.question, className: "word-warn", attributes: { role: "alert" } });
  return [made, question, encodingMenu(source, choose)];
}

/** Return an image in a format that the node reads. The browser converts others if it can, as Safari does with HEIC. */
async function imageUrl(file, format) {
  const bitmap = await createImageBitmap(file).catch(() => null);
  if (!bitmap) throw new Error("cannot be read as an image: save it as PNG, JPEG, WebP or GIF.");
  if (format) return dataUrl(new Blob([file], { type: `image/${format}` }));
  const canvas = element("canvas", { attributes: { width: bitmap.width, height: bitmap.height } });
  const context = canvas.getContext("2d");
  context.fillStyle = "white";
  context.fillRect(0, 0, bitmap.width, bitmap.height);
  context.drawImage(bitmap, 0, 0);
  return canvas.toDataURL("image/jpeg", 0.95);
}

function dataUrl(blob) {
  return new Promise((resolve, reject) => {
    const reader = new FileReader();
    reader.onload = () => resolve(reader.result);
    reader.onerror = () => reject(reader.error);
    reader.readAsDataURL(blob);
  }).catch(unreadable);
}

function unreadable() {
  throw new Error("cannot be read: attach a file, not a folder.");
}

function imageOf(url) {
  return element("img", { attributes: { src: url, alt: "attached image" } });
}

/** Fill an element with an attachment's images. `load` fetches its content. */
function withImages(made, file, load) {
  if (file.image_count) load(file).then(({ images }) => made.replaceChildren(...images.map(imageOf)), () => {});
  return made;
}

/** Show an attachment of a draft or of an edited message, as a button that removes it. */
export function removableFile(file, load, remove) {
  const made = button("", remove, "chip");
  made.ariaLabel = `Remove ${file.name}`;
  const pages = file.has_text && file.image_count ? ` and ${file.image_count} of its pages as images` : "";
  const label = element("span", { text: file.name + pages });
  made.append(file.has_text ? label : withImages(label, file, load), " ×");
  return [made, ...notesOf(file)];
}

/** Show an attachment of a message that has been sent. */
export function sentFile(file, load) {
  const images = withImages(element("div", { className: "attached", text: file.has_text ? "" : file.name }), file, load);
  if (!file.has_text) return [images];
  const text = element("pre", { attributes: { tabindex: "0" } });
  const fold = element("details", { className: "file", children: [element("summary", { text: file.name }), ...notesOf(file), text] });
  fold.addEventListener("toggle", async () => {
    text.textContent = await load(file).then((content) => content.text, reason);
  });
  return [fold, images];
}

function notesOf({ name, notes }) {
  return notes.length ? [element("span", { text: `${name}: ${notes.join(" ")}`, className: "muted" })] : [];
}
