// Renders zrun's messages, in which backticks mark a command.

import { plain } from "./format.js";
import { html } from "./html.js";

export const prose = (text) => plain(text).split(/`([^`\n]+)`/).map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));

/** Renders a message that may lack its capital and its full stop as a sentence. A command at its end gets no full stop. */
export const sentence = (text) => text && prose(text[0].toUpperCase() + text.slice(1) + (/([.?!]|run: zrun .*)$/.test(text) ? "" : "."));
