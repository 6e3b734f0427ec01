// The images and files that go with the next message. An image is a data URL, and a file is {name, text}.
// The scanned pages of a file become images. Until it is sent, a file also has the notes about what its text lacks.

import { ask, post, reason } from "./feed.js";
import { button, element, size } from "./format.js";

const BYTES_MAX = 32 << 20; // the node takes 64 MiB in a request, and base64 adds a third

export class Attachments {
  /** `onChange` is called after a file is added or removed, and `onProblem` with what the user should know about one. */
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
    if (isImage && !this.takesImages) throw new Error("is an image, and this model reads only text.");
    if (file.size > BYTES_MAX) throw new Error(`is larger than ${size(BYTES_MAX)}: attach a part of it.`);
    if (isImage) this.images.push(await dataUrl(file).catch(unreadable));
    else this.addDocument(file.name, await this.readDocument(file));
    this.show();
  }

  /** Have the node extract the text of a PDF, Word or text file. */
  async readDocument(file) {
    const body = { filename: "", images: this.takesImages, file_data: await dataUrl(file).catch(unreadable) };
    const waiting = element("span", { text: `Reading ${file.name}…`, className: "muted", attributes: { role: "status" } });
    this.container.append(waiting);
    try {
      return await (await ask("v1/documents/text", post(body))).json();
    } catch (error) {
      throw new Error(error.code === "invalid_file" ? `${error.message}.` : `cannot be read: ${reason(error)}.`, { cause: error });
    } finally {
      waiting.remove();
    }
  }

  addDocument(name, { text, notes, images }) {
    this.files.push({ name, text, notes });
    this.images.push(...images);
  }

  /** Return the attachments, and start anew. */
  take() {
    const { images, files } = this;
    Object.assign(this, { images: [], files: [] });
    this.show();
    return { images, files: files.map(({ name, text }) => ({ name, text })) };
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
      ...this.files.map((file, i) => removable(this.files, i, file.name, file.name)),
      ...this.files.filter(({ notes }) => notes?.length).map(notesOf),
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

function notesOf({ name, notes }) {
  return element("span", { text: `${name}: ${notes.join(" ")}`, className: "muted", attributes: { role: "status" } });
}

function dataUrl(file) {
  return new Promise((resolve, reject) => {
    const reader = new FileReader();
    reader.onload = () => resolve(reader.result);
    reader.onerror = () => reject(reader.error);
    reader.readAsDataURL(file);
  });
}

function unreadable() {
  throw new Error("cannot be read: attach a file, not a folder.");
}
