// Attached files: reads them for the node, and shows those that it has. A scanned PDF is one attachment with its pages.

import { call, reason } from "../feed.js";
import { button, element, size } from "../format.js";
import { newId } from "./earlier.js";

const BYTES_MAX = 32 << 20; // the node takes 64 MiB in a request, and base64 adds a third
const IMAGE_STARTS = { png: /^\x89PNG/, jpeg: /^\xff\xd8\xff/, gif: /^GIF8[79]a/, webp: /^RIFF....WEBP/s };
const OTHER_IMAGE_NAME = /\.(hei[cf]|avif|bmp|tiff?|jxl)$/i;

/** Return what a model gets of a file, as the node stores it. Throws an Error whose message follows the file's name. */
export async function contentOf(file, takesImages) {
  if (file.size > BYTES_MAX) throw new Error(`is larger than ${size(BYTES_MAX)}: attach a part of it.`);
  const start = String.fromCharCode(...new Uint8Array(await file.slice(0, 12).arrayBuffer().catch(unreadable)));
  const format = Object.keys(IMAGE_STARTS).find((name) => IMAGE_STARTS[name].test(start));
  const isImage = format || OTHER_IMAGE_NAME.test(file.name) || (file.type.startsWith("image/") && file.type !== "image/svg+xml");
  if (isImage && !takesImages) throw new Error("is an image, and this model reads only text.");
  if (isImage) return { name: file.name, images: [await imageUrl(file, format)] };
  const source = (await dataUrl(new Blob([file]))).split(",")[1] ?? "";
  return documentOf(file.name, source, takesImages, { menu: newId(), chosen: "", likely: {} });
}

/**
 * Like `contentOf`, for the base64 `source` of a document. A text whose encoding is guessed, chosen or in doubt keeps its
 * source and its menu. `choice` is the state of that menu.
 */
export async function documentOf(name, source, takesImages, choice) {
  const body = { filename: "", images: takesImages, file_data: choice.chosen ? `data:text/plain;charset=${choice.chosen};base64,${source}` : source };
  const withMenu = (content, likely, more) => ({ ...content, name, source, encoding: { ...choice, ...(choice.chosen ? {} : { likely }), ...more } });
  try {
    const { text, notes, images, guessed_encoding: guessed, likely_encodings: likely } = await call("v1/documents/text", "POST", body);
    if (!choice.chosen && !guessed) return { name, text, notes, images };
    return withMenu({ text, notes }, likely, { chosen: choice.chosen || guessed, question: "" });
  } catch (error) {
    if (error.code === "unknown_encoding" || (choice.chosen && error.code === "invalid_file")) {
      const question = `${name} ${error.message.trim().split(":")[0]}.`; // the menu replaces the advice for programs
      return withMenu({}, error.body.likely_encodings, { question });
    }
    throw new Error(error.code === "invalid_file" ? `${error.message.trim()}.` : `cannot be read: ${reason(error)}.`, { cause: error });
  }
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
  const { question } = file.encoding ?? {};
  const asked = question ? [element("span", { text: question, className: "word-warn", attributes: { role: "alert" } })] : [];
  return [made, ...notesOf(file), ...asked];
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
