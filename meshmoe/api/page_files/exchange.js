// One exchange on the page: the message that was sent, the answer as it grows, and the buttons of both.

import { imageOf } from "./attachments.js";
import { button, copyText, element, onEnter } from "./format.js";
import { Markdown } from "./markdown.js";

export class Exchange {
  /** `actions` has the functions `goOn`, `again` and `edit`. */
  constructor(container, exchange, actions) {
    this.exchange = exchange;
    const chatting = exchange.mode === "chat";
    this.reasoning = element("div", { className: "thought", attributes: { dir: "auto" } });
    this.thoughts = new Markdown(this.reasoning);
    this.summary = element("summary", { text: "Reasoning" });
    this.fold = element("details", { className: "reasoning", children: [this.summary, this.reasoning] });
    this.fold.hidden = true;
    this.answer = element(chatting ? "div" : "span", { className: "answer" });
    this.markdown = chatting ? new Markdown(this.answer) : null;
    this.after = element("span", { className: "after" });
    this.copy = button("Copy", () => copyText(exchange.answer, this.copy));
    this.goOn = button("Continue", actions.goOn);
    this.again = button("Regenerate", actions.again);
    this.edit = button("Edit", () => this.openEditor(actions.edit));
    const foot = element("div", { className: "foot", children: [this.copy, this.goOn, this.again, this.after] });
    if (chatting) {
      const who = element("span", { text: exchange.model || "the mesh", className: exchange.model ? "who" : "who visually-hidden" });
      this.parts = [
        element("div", { className: "sent", children: [sentMessage(exchange), this.edit] }),
        element("div", { className: "message theirs", children: [who, this.fold, this.answer, foot] }),
      ];
    } else {
      foot.prepend(this.edit);
      const given = element("span", { text: exchange.text, className: "given" });
      this.parts = [element("div", { className: "message theirs text", children: [given, this.answer, foot] })];
    }
    container.append(...this.parts);
    this.show(exchange.answer, exchange.reasoning);
    this.thoughts.end();
    this.markdown?.end();
    this.showNote();
  }

  /** Replace the sent message by a form, until it is sent again or the user cancels. */
  openEditor(send) {
    const field = element("textarea", { attributes: { "aria-label": "Edited message", dir: "auto" } });
    field.value = this.exchange.text;
    const close = () => {
      editor.remove();
      this.parts[0].hidden = false;
      this.edit.focus();
    };
    const submit = () => {
      const hasContent = field.value.trim() || this.exchange.images?.length || this.exchange.files?.length;
      if (!hasContent || this.edit.hidden) return; // it is hidden while an answer is generated
      close();
      send(field.value);
    };
    const buttons = element("div", { className: "row", children: [button("Cancel", close), button("Send again", submit, "primary")] });
    const editor = element("div", { className: "editor", children: [field, buttons] });
    onEnter(field, submit);
    field.addEventListener("keydown", (event) => event.key === "Escape" && close());
    this.parts.push(editor);
    this.parts[0].hidden = true;
    this.parts[0].before(editor);
    field.focus();
  }

  begin() {
    Object.assign(this.exchange, { note: "", failed: false, cut: false });
    this.report = undefined;
    this.showNote();
  }

  add(chunk) {
    const { exchange } = this;
    this.report = chunk.meshmoe ?? this.report;
    const progress = chunk.prompt_progress;
    exchange.note = progress && progress.processed < progress.total
      ? `prefill: ${progress.processed.toLocaleString("en")} of ${progress.total.toLocaleString("en")} tokens`
      : "";
    for (const { text, delta, finish_reason: reason } of chunk.choices) {
      exchange.cut = reason === "length";
      const answer = text ?? delta?.content ?? "", reasoning = delta?.reasoning_content ?? "";
      exchange.answer += answer;
      exchange.reasoning += reasoning;
      this.show(answer, reasoning);
    }
    this.summary.textContent = exchange.answer ? "Reasoning" : "Thinking";
    this.showNote();
  }

  show(answer, reasoning) {
    if (reasoning) {
      this.fold.hidden = false;
      this.thoughts.append(reasoning);
    }
    if (!answer) return;
    if (this.markdown) this.markdown.append(answer);
    else this.answer.append(answer);
  }

  end(note = "", failed = false) {
    this.exchange.note = note || (this.report ? reportLine(this.report) : "");
    this.exchange.failed = failed;
    this.exchange.cut ||= Boolean(note);
    this.summary.textContent = "Reasoning";
    this.thoughts.end();
    this.markdown?.end();
    this.showNote();
  }

  showNote() {
    this.after.textContent = this.exchange.note ?? "";
    this.after.classList.toggle("bad", this.exchange.failed === true);
  }

  showActions(idle, last) {
    this.edit.hidden = !idle;
    this.copy.hidden = !idle || !this.exchange.answer;
    this.goOn.hidden = !idle || !last || !this.exchange.cut || !this.exchange.answer;
    this.again.hidden = !idle || !last;
  }

  remove() {
    for (const part of this.parts) part.remove();
  }
}

function sentMessage({ text, images = [], files = [] }) {
  const folded = files.map((file) => element("details", { className: "file", children: [
    element("summary", { text: file.name }),
    element("pre", { text: file.text, attributes: { tabindex: "0" } }),
  ] }));
  return element("div", { className: "message mine", children: [
    element("span", { text: "you", className: "who visually-hidden" }),
    ...(images.length ? [element("div", { className: "attached", children: images.map(imageOf) })] : []),
    ...folded,
    element("div", { text, attributes: { dir: "auto" } }),
  ] });
}

function reportLine(report) {
  return `${report.completion_tokens} ${report.completion_tokens === 1 ? "token" : "tokens"} · ${report.tokens_per_s.toFixed(1)} tokens/s`;
}
