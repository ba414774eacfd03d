// Numbers and times as people read them. What is not known is a dash.

/** @typedef {number | null | undefined} Figure */

const UNKNOWN = "–";
const WHOLE = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const SHORT = new Intl.NumberFormat("en-US", { maximumSignificantDigits: 3 });
const COMPACT = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 3 });
const TIME = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const DAY = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });

/** @param {Figure} value */
export function count(value) {
  return value == null ? UNKNOWN : WHOLE.format(value);
}

/** @param {Figure} value */
export function compact(value) {
  return value == null ? UNKNOWN : COMPACT.format(Math.round(value * 10) / 10).replace("K", "k");
}

/** @param {Figure} ratio */
export function percent(ratio) {
  return ratio == null ? UNKNOWN : `${Math.round(ratio * 1000) / 10}%`;
}

/** @param {Figure} value */
export function bytes(value) {
  if (value == null) return UNKNOWN;
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), units.length - 1);
  const scaled = value / 1024 ** power;
  return `${(scaled < 100 ? SHORT : WHOLE).format(scaled)} ${units[power]}`;
}

/** @param {Figure} us */
export function micros(us) {
  if (us == null) return UNKNOWN;
  if (us < 999.5) return `${WHOLE.format(us)} µs`;
  return us < 999_500 ? `${SHORT.format(us / 1e3)} ms` : `${SHORT.format(us / 1e6)} s`;
}

/** @param {number} ms */
export function duration(ms) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86_400)} days`;
}

/**
 * The local time, with the day unless it is today.
 * @param {number} ms since the Unix epoch
 */
export function clock(ms) {
  const day = DAY.format(ms);
  return day === DAY.format(Date.now()) ? TIME.format(ms) : `${day}, ${TIME.format(ms)}`;
}

/**
 * @param {number} value
 * @param {string} noun
 */
export function plural(value, noun) {
  return `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
}

/** @param {string} text */
export function capital(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/** @param {string} text */
export function sentence(text) {
  return capital(text) + (/[.?!]$/.test(text) ? "" : ".");
}
