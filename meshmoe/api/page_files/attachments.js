// The images and text files that go with the next message. An image is a data URL, and a file is {name, text}.

import { button, element, size } from "./format.js";

const TEXT_BYTES_MAX = 4 << 20; // about a million tokens
const IMAGE_BYTES_MAX = 32 << 20; // the node takes 64 MiB in a request, and base64 adds a third

export class Attachments {
  /** `onChange` is called after a file is added or removed, and `onProblem` with the reason why one is refused. */
  constructor(container, onChange, onProblem) {
    Object.assign(this, { container, onChange, onProblem, images: [], files: [], takesImages: false });
    this.reading = Promise.resolve();
  }

  get isEmpty() {
    return !this.images.length && !this.files.length;
  }

  add(chosen) {
    for (const file of [...chosen]) {
      this.reading = this.reading.then(() => this.read(file)).catch((error) => this.onProblem(`${file.name} ${error.message}`));
    }
  }

  async read(file) {
    const isImage = file.type.startsWith("image/") && file.type !== "image/svg+xml";
    const limit = isImage ? IMAGE_BYTES_MAX : TEXT_BYTES_MAX;
    if (isImage && !this.takesImages) throw new Error("is an image, and this model reads only text.");
    if (file.size > limit) throw new Error(`is larger than ${size(limit)}: attach a part of it.`);
    const content = await (isImage ? dataUrl(file) : file.arrayBuffer()).catch(() => {
      throw new Error("cannot be read: attach a file, not a folder.");
    });
    if (isImage) this.images.push(content);
    else this.files.push({ name: file.name, text: decode(new Uint8Array(content)) });
    this.show();
  }

  /** Return the attachments, and start anew. */
  take() {
    const { images, files } = this;
    Object.assign(this, { images: [], files: [] });
    this.show();
    return { images, files };
  }

  show() {
    const removable = (list, i, label, content) => {
      const made = button("", () => {
        list.splice(i, 1);
        this.show();
      }, "chip");
      made.setAttribute("aria-label", `Remove ${label}`);
      made.append(content, " ×");
      return made;
    };
    this.container.replaceChildren(
      ...this.images.map((url, i) => removable(this.images, i, `image ${i + 1}`, imageOf(url))),
      ...this.files.map(({ name }, i) => removable(this.files, i, name, name)),
    );
    this.onChange();
  }
}

export function imageOf(url) {
  return element("img", { attributes: { src: url, alt: "attached image" } });
}

/** Return a message's text as the model gets it: after its files, each in a fence that the file cannot close. */
export function withFiles(text, files = []) {
  const fenced = files.map((file) => {
    const longest = (file.text.match(/`+/g) ?? []).reduce((most, run) => Math.max(most, run.length), 2);
    const fence = "`".repeat(longest + 1);
    return `File: ${file.name}\n${fence}\n${file.text.replace(/\n$/, "")}\n${fence}`;
  });
  return [...fenced, text].filter(Boolean).join("\n\n");
}

function dataUrl(file) {
  return new Promise((resolve, reject) => {
    const reader = new FileReader();
    reader.onload = () => resolve(reader.result);
    reader.onerror = () => reject(reader.error);
    reader.readAsDataURL(file);
  });
}

/** Decode a text as editors save it: in UTF-8, in UTF-16 with a byte order mark, or in Windows' Western code page. */
function decode(bytes) {
  const marked = { "255,254": "utf-16le", "254,255": "utf-16be" }[bytes.subarray(0, 2).join()];
  let text;
  try {
    text = new TextDecoder(marked ?? "utf-8", { fatal: true }).decode(bytes);
  } catch {
    text = new TextDecoder("windows-1252").decode(bytes);
    // Western languages have few other letters in a row. Cyrillic or Chinese text would become nonsense.
    if (/[^\0-\x7f]{4}/.test(text)) text = "\0";
  }
  if (text.startsWith("%PDF-") || /[\0-\x06\x10-\x19]/.test(text)) {
    throw new Error("is not plain text: save it as a UTF-8 text file, or paste its text.");
  }
  if (!text.trim()) throw new Error("is empty.");
  return text.replace(/\r\n?/g, "\n");
}
