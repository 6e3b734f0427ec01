// One turn on the page: the message that was sent, the answer as it grows, and the buttons of both.

import { button, copyText, element, onEnter, setText } from "../format.js";
import { Markdown } from "../markdown.js";
import { removableFile, sentFile } from "./attachments.js";

export class Exchange {
  /**
   * `actions` has the functions `answer(question)`, which resolves to whether the node has accepted it, `change(wanted)`
   * and `loadFile(file)`.
   */
  constructor(turn, actions) {
    this.actions = actions;
    this.editor = null;
    const ask = (action) => () => actions.answer({ action, turn: turn.id });
    const chatting = turn.mode === "chat";
    const thought = element("div", { className: "thought", attributes: { dir: "auto" } });
    this.thoughts = new Markdown(thought);
    this.summary = element("summary");
    this.fold = element("details", { className: "reasoning", children: [this.summary, thought] });
    this.answer = element(chatting ? "div" : "span", { className: "answer" });
    this.markdown = chatting ? new Markdown(this.answer) : null;
    this.who = element("span");
    this.after = element("span", { className: "after" });
    this.copy = button("Copy", () => copyText(this.turn.answer, this.copy));
    this.plain = element("div", { className: "plain unset", attributes: { dir: "auto", hidden: "" } });
    this.toggle = button("Plain text", () => this.showPlain(this.plain.hidden));
    this.goOn = button("Continue", ask("continue"));
    this.again = button("Regenerate", ask("regenerate"));
    this.shorten = button("Leave out the oldest turns", ask("shorten"));
    this.edit = button("Edit", () => this.openEditor());
    this.divider = element("p", { className: "divider", children: [
      "The model does not get the turns above. ", button("Include them", () => actions.change({ first: 0 })),
    ] });
    const foot = element("div", { className: "foot", children: [this.versionSwitch(), this.copy, this.toggle, this.goOn, this.again, this.after, this.shorten] });
    if (chatting) {
      this.sent = element("div", { className: "sent", children: [sentMessage(turn, actions.loadFile), this.edit] });
      this.parts = [this.sent, element("div", { className: "message theirs", children: [this.who, this.fold, this.answer, this.plain, foot] })];
    } else {
      this.copy.before(this.edit);
      const alone = turn.parent ? [element("span", { text: "Completed without the turns above", className: "who" })] : [];
      const given = element("span", { text: turn.text, className: "given" });
      this.sent = element("div", { className: "message theirs text", children: [...alone, this.who, given, this.answer, foot] });
      this.parts = [this.sent];
    }
    this.root = element("div", { className: "turn", children: [this.divider, ...this.parts] });
  }

  versionSwitch() {
    const step = (sign, label, offset) => {
      const made = button(sign, () => {
        const { id, versions } = this.turn;
        this.actions.change({ version: versions[versions.indexOf(id) + offset] }, label);
      });
      made.ariaLabel = label;
      return made;
    };
    this.previous = step("‹", "Previous version", -1);
    this.next = step("›", "Next version", 1);
    this.position = element("span");
    this.versions = element("span", { className: "versions", children: [this.previous, this.position, this.next] });
    return this.versions;
  }

  /**
   * Show a turn. Of its `place` in the chat, `isBusy` says that any answer is running, `status` what the node is doing for
   * this one, `isFirst` that the turns before it are left out, and `problem` why it could not be regenerated.
   */
  show(turn, place) {
    const state = JSON.stringify([turn.revision, turn.answer.length, turn.reasoning.length, turn.versions, place]);
    this.turn = turn;
    if (state === this.state) return;
    this.state = state;
    const { isBusy, isLast, isLeftOut, isFirst, canShorten, status, problem } = place;
    const isRunning = isBusy && isLast;
    this.showText(isRunning);
    const earlier = turn.earlier_parts.map(({ model, ending }) => `${model || "the mesh"} up to “…${ending}”`);
    setText(this.who, [...earlier, turn.model || "the mesh"].join(", then "));
    this.who.className = turn.model || earlier.length ? "who" : "who visually-hidden";
    this.who.hidden = !this.markdown && !turn.model && !earlier.length;
    const remedy = turn.is_full && !canShorten ? " Shorten the message, or choose a model with a longer context." : "";
    setText(this.after, isRunning ? status : problem || turn.note + remedy);
    this.after.classList.toggle("bad", !isRunning && (turn.is_failed || Boolean(problem)));
    this.root.classList.toggle("left-out", isLeftOut);
    this.divider.hidden = !isFirst;
    this.edit.hidden = isBusy;
    this.again.hidden = isBusy;
    this.copy.hidden = isRunning || !turn.answer;
    this.toggle.hidden = !this.markdown || !turn.answer;
    this.goOn.hidden = isBusy || !isLast || !turn.is_cut || !turn.answer || turn.is_full;
    this.shorten.hidden = isBusy || !isLast || !turn.is_full || !canShorten;
    const index = turn.versions.indexOf(turn.id);
    this.versions.hidden = turn.versions.length < 2;
    setText(this.position, `${index + 1}/${turn.versions.length}`);
    this.previous.disabled = isBusy || index === 0;
    this.next.disabled = isBusy || index === turn.versions.length - 1;
    this.root.classList.remove("orphan");
  }

  /** Show the answer as the model has written it, or else as Markdown. */
  showPlain(isPlain) {
    this.plain.hidden = !isPlain;
    this.answer.hidden = isPlain;
    setText(this.plain, isPlain ? this.turn.answer : "");
    setText(this.toggle, isPlain ? "Formatted" : "Plain text");
  }

  showText(isRunning) {
    const { answer, reasoning } = this.turn;
    this.fold.hidden = !reasoning;
    setText(this.summary, isRunning && !answer ? "Thinking" : "Reasoning");
    const hasGrown = this.thoughts.text || this.markdown?.text;
    this.thoughts.show(reasoning);
    this.showPlain(!this.plain.hidden);
    if (this.markdown) this.markdown.show(answer);
    else setText(this.answer, answer);
    if (this.wasRunning && !isRunning && hasGrown) {
      this.thoughts.end();
      this.markdown?.end();
    }
    this.wasRunning = isRunning;
  }

  /** Take the turn off the page, and return whether that was possible. An open editor stays, with the user's text. */
  leave() {
    this.state = "";
    this.root.classList.add("orphan");
    if (!this.editor) this.root.remove();
    return !this.editor;
  }

  /** Replace the sent message by a form, until the node has accepted its new version or the user cancels. */
  openEditor() {
    const { id, text } = this.turn;
    const field = element("textarea", { attributes: { "aria-label": "Edited message", dir: "auto" } });
    field.value = text;
    const files = new Set(this.turn.files);
    const chips = [...files].flatMap((file) => {
      const parts = removableFile(file, this.actions.loadFile, () => {
        files.delete(file);
        parts.forEach((part) => part.remove());
        field.focus();
      });
      return parts;
    });
    const close = () => {
      this.editor?.remove();
      this.editor = null;
      this.sent.hidden = false;
      if (this.root.classList.contains("orphan")) this.root.remove();
      else this.edit.focus();
    };
    const submit = async () => {
      if ((!field.value.trim() && !files.size) || field.readOnly) return;
      field.readOnly = true;
      const question = { action: "edit", turn: id, text: field.value, files: [...files].map((file) => file.id) };
      if (await this.actions.answer(question)) close();
      field.readOnly = false;
    };
    const buttons = element("div", { className: "row", children: [button("Cancel", close), button("Send again", submit, "primary")] });
    this.editor = element("div", { className: "editor", children: [element("div", { className: "attached", children: chips }), field, buttons] });
    onEnter(field, submit);
    field.addEventListener("keydown", (event) => event.key === "Escape" && close());
    this.sent.hidden = true;
    this.sent.before(this.editor);
    field.focus();
  }
}

function sentMessage({ text, files }, loadFile) {
  return element("div", { className: "message mine", children: [
    element("span", { text: "you", className: "who visually-hidden" }),
    ...files.flatMap((file) => sentFile(file, loadFile)),
    element("div", { text, className: "said", attributes: { dir: "auto" } }),
  ] });
}
