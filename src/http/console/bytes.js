// Keys and values are bytes. These are their forms as text; each form that can be edited converts back without loss.

const ENCODER = new TextEncoder();
const DECODER = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** Controls, and characters that are invisible or reorder their neighbours. */
const HIDDEN = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}\\]/gu;
/** @type {Record<string, string>} */
const NAMED = { "\t": "\\t", "\n": "\\n", "\r": "\\r", "\\": "\\\\" };

/** The deepest indentation of JSON, which bounds the size of the result. */
const MAX_INDENT = 32;

/** @param {number} byte */
const hexByte = (byte) => byte.toString(16).padStart(2, "0");

/** @param {Bytes} bytes */
const hexEscapes = (bytes) => Array.from(bytes, (byte) => `\\x${hexByte(byte)}`).join("");

/**
 * @param {string} text
 * @returns {Bytes}
 */
export function fromText(text) {
  return ENCODER.encode(text);
}

/**
 * `null` unless the bytes are UTF-8.
 * @param {Bytes} bytes
 */
export function toText(bytes) {
  try {
    return DECODER.decode(bytes);
  } catch {
    return null;
  }
}

/**
 * The text, if a text area gives it back unchanged. One drops carriage returns, and hides other controls.
 * @param {Bytes} bytes
 */
export function toEditableText(bytes) {
  const text = toText(bytes);
  return text === null || /[^\P{Cc}\t\n]/u.test(text) ? null : text;
}

/** @param {string} text */
export function fromBase64(text) {
  return Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
}

/** @param {Bytes} bytes */
export function toBase64(bytes) {
  return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
}

/**
 * One unambiguous line, with the escapes of the command line: `\t \n \r \\` and `\xNN`.
 * @param {Bytes} bytes
 * @returns {string}
 */
export function escape(bytes) {
  const text = toText(bytes);
  if (text !== null) return text.replace(HIDDEN, (hidden) => NAMED[hidden] ?? hexEscapes(fromText(hidden)));
  let line = "";
  for (let at = 0; at < bytes.length;) {
    const first = bytes[at];
    const character = bytes.subarray(at, at + 1 + [0xc0, 0xe0, 0xf0].filter((lead) => first >= lead).length);
    const isValid = toText(character) !== null;
    line += isValid ? escape(character) : `\\x${hexByte(first)}`;
    at += isValid ? character.length : 1;
  }
  return line;
}

/**
 * The inverse of `escape`. A backslash that begins no escape stands for itself.
 * @param {string} line
 * @param {{ isPattern?: boolean }} [options] in a pattern, an escaped byte keeps a backslash before it, so that it stays literal
 */
export function unescape(line, { isPattern } = {}) {
  const parts = line.split(/(\\x[0-9a-fA-F]{2}|\\[tnr\\])/).flatMap((part, index) => {
    if (index % 2 === 0) return [...fromText(part)];
    const named = Object.keys(NAMED).find((character) => NAMED[character] === part);
    const byte = named ? named.charCodeAt(0) : parseInt(part.slice(2), 16);
    return isPattern ? [0x5c, byte] : [byte];
  });
  return Uint8Array.from(parts);
}

/**
 * The escaped prefix that all matches of a pattern have.
 * @param {string} pattern
 */
export function prefixOfPattern(pattern) {
  return /^(?:\\x[0-9a-fA-F]{2}|\\[tnr\\]|[^*?[\\])*/.exec(pattern)?.[0] ?? "";
}

/**
 * The start of `bytes` as one line.
 * @param {Bytes} bytes
 * @param {number} limit in bytes
 */
export function preview(bytes, limit) {
  return bytes.length > limit ? `${escape(head(bytes, limit))}…` : escape(bytes);
}

/**
 * At most `limit` bytes, not ending inside a UTF-8 character.
 * @param {Bytes} bytes
 * @param {number} limit
 */
export function head(bytes, limit) {
  let end = Math.min(limit, bytes.length);
  while (end > limit - 3 && end < bytes.length && (bytes[end] & 0xc0) === 0x80) end -= 1;
  return bytes.subarray(0, end);
}

/** @param {Bytes} bytes */
export function percentEncode(bytes) {
  const encode = (/** @type {number} */ byte) => {
    const character = String.fromCharCode(byte);
    return /[\w.~:-]/.test(character) ? character : `%${hexByte(byte)}`;
  };
  return Array.from(bytes, encode).join("");
}

/**
 * Pairs of digits, 16 on a line.
 * @param {Bytes} bytes
 */
export function toHex(bytes) {
  return Array.from(bytes, (byte, at) => (at === 0 ? "" : at % 16 ? " " : "\n") + hexByte(byte)).join("");
}

/**
 * @param {string} text
 * @throws {Error} unless it is pairs of hexadecimal digits and white space
 */
export function fromHex(text) {
  const digits = text.replace(/\s/g, "");
  const stray = /[^0-9a-f]/iu.exec(digits);
  if (stray) throw new Error(`“${stray[0]}” is not a hexadecimal digit; use 0-9 and a-f`);
  if (digits.length % 2) throw new Error("the number of hexadecimal digits is odd; each byte takes two");
  return Uint8Array.from({ length: digits.length / 2 }, (_, at) => parseInt(digits.slice(2 * at, 2 * at + 2), 16));
}

/**
 * Offsets, digits and ASCII, like `hexdump -C`.
 * @param {Bytes} bytes
 */
export function hexDump(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const row = bytes.subarray(at, at + 16);
    const ascii = Array.from(row, (byte) => (byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : "."));
    lines.push(`${at.toString(16).padStart(8, "0")}  ${toHex(row).padEnd(47)}  ${ascii.join("")}`);
  }
  return lines.join("\n");
}

/**
 * Why an edited value is not the JSON that it seems meant to be, or `null`. It seems so if the old value was an object or an array, or if
 * there was none and the new one begins like these.
 * @param {Bytes} old
 * @param {Bytes} edited
 */
export function jsonMistake(old, edited) {
  const [before, after] = [toText(old) ?? "", toText(edited) ?? ""];
  const isMeant = old.length > 0 ? beginsAsJson(before) && jsonError(before) === null : beginsAsJson(after);
  return isMeant ? jsonError(after) : null;
}

/** @param {string} text */
export function beginsAsJson(text) {
  return /^\s*[[{]/.test(text);
}

/** @param {string} text */
function jsonError(text) {
  try {
    JSON.parse(text);
    return null;
  } catch (error) {
    return /** @type {SyntaxError} */ (error).message;
  }
}

/**
 * Indents JSON without converting it, so that long numbers and repeated names stay as they are stored.
 * @param {string} text
 * @returns {{ kind: "name" | "string" | "literal" | "syntax", text: string }[] | null} `null` unless it is JSON
 */
export function jsonTokens(text) {
  if (jsonError(text) !== null) return null;
  const tokens = text.match(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:]+/g) ?? [];
  let depth = 0;
  const newline = (/** @type {number} */ step) => `\n${"  ".repeat(Math.min((depth += step), MAX_INDENT))}`;
  return tokens.map((token, index) => {
    if (token === "{" || token === "[") return { kind: "syntax", text: token + newline(1) };
    if (token === "}" || token === "]") return { kind: "syntax", text: newline(-1) + token };
    if (token === ",") return { kind: "syntax", text: token + newline(0) };
    if (token === ":") return { kind: "syntax", text: ": " };
    if (token.startsWith('"')) return { kind: tokens[index + 1] === ":" ? "name" : "string", text: token };
    return { kind: "literal", text: token.replace(/\s/g, "") };
  });
}
