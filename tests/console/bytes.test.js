// The text forms of keys and values.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { test } from "node:test";

// The console's directory has no package.json that would make Node.js take the file for a module.
const source = await readFile(new URL("../../src/http/console/bytes.js", import.meta.url));
const bytes = await import(`data:text/javascript;base64,${source.toString("base64")}`);

test("every short sequence of awkward bytes survives escaping and hex", () => {
  const awkward = [...Buffer.from("\\xn4a \n\r\t\0"), 0x7f, 0x80, 0xbb, 0xbf, 0xc2, 0xe2, 0xef, 0xf0, 0xff];
  for (const sequence of awkward.flatMap((a) =>
    awkward.flatMap((b) => awkward.map((c) => Uint8Array.of(a, b, c, 0x34, 0x61))),
  )) {
    assert.deepEqual(bytes.unescape(bytes.escape(sequence)), sequence);
    assert.deepEqual(bytes.fromHex(bytes.toHex(sequence)), sequence);
  }
});

test("an escaped key hides nothing", () => {
  assert.equal(
    bytes.escape(bytes.fromText("東京 🙂\n\u202e\ufeff\\")),
    String.raw`東京 🙂\n\xe2\x80\xae\xef\xbb\xbf\\`,
  );
  assert.equal(bytes.escape(Uint8Array.of(0xc3, 0xa4, 0xff, 0xc3)), String.raw`ä\xff\xc3`);
  assert.equal(bytes.preview(bytes.fromText("aää"), 4), "aä…");
});

test("only text that a text area preserves is edited as text", () => {
  assert.equal(bytes.toEditableText(bytes.fromText("\ufeffa\n\tb")), "\ufeffa\n\tb");
  for (const value of [bytes.fromText("a\r\n"), Uint8Array.of(0), Uint8Array.of(0xff)])
    assert.equal(bytes.toEditableText(value), null);
});

test("bad hex is refused with the reason", () => {
  assert.throws(() => bytes.fromHex("0x41"), /“x” is not a hexadecimal digit/);
  assert.throws(() => bytes.fromHex("41 4"), /odd/);
});

test("JSON is indented without changing its numbers, strings or names", () => {
  const tokens = bytes.jsonTokens(String.raw`{"n":12345678901234567890,"n":[1.0,{ }],"s":"a\",{"}`);
  const lines = [
    "{",
    '  "n": 12345678901234567890,',
    '  "n": [',
    "    1.0,",
    "    {}",
    "  ],",
    String.raw`  "s": "a\",{"`,
    "}",
  ];
  assert.equal(tokens.map((token) => token.text).join(""), lines.join("\n"));
  assert.equal(bytes.jsonTokens("{nope}"), null);
});

test("only a value that seems meant as JSON is checked", () => {
  const isMistake = (pair) => bytes.jsonMistake(...pair.map(bytes.fromText)) !== null;
  const pairs = [
    ["", "{a}"],
    ["[1]", "1,"],
    ["[1]", "[2]"],
    ["[INFO] up", "[INFO] down"],
    ["", "text"],
    ["12", "twelve"],
  ];
  assert.deepEqual(pairs.map(isMistake), [true, true, false, false, false, false]);
});

test("the prefix of a pattern ends before its first wildcard", () => {
  const patterns = ["w:*", "a?c*", "*", "a[bc]*", String.raw`a\x2ab*`, String.raw`a\*b*`];
  assert.deepEqual(patterns.map(bytes.prefixOfPattern), ["w:", "a", "", "a", String.raw`a\x2ab`, "a"]);
});
