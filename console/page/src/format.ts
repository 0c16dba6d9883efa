// Numbers, times and bytes as people read them.
// Without Intl, because browsers load its tables at the first use, which delays the first content.

const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export function bytesOf(base64: string): Uint8Array {
  const text = atob(base64);
  const bytes = new Uint8Array(text.length);
  for (let at = 0; at < text.length; at++) bytes[at] = text.charCodeAt(at);
  return bytes;
}

export function base64Of(data: string | Uint8Array): string {
  const bytes = typeof data === "string" ? new TextEncoder().encode(data) : data;
  return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
}

/** A key as text, with \xNN for each byte that is not a visible character. `keyBytes` reverses it. */
export function keyText(key: string | Uint8Array): string {
  const bytes = typeof key === "string" ? bytesOf(key) : key;
  if (bytes.every((byte) => byte >= 0x20 && byte < 0x7f && byte !== 0x5c)) return decoder.decode(bytes);
  let text = "";
  for (let at = 0; at < bytes.length; ) {
    const first = bytes[at]!;
    const length = first < 0xc0 ? 1 : first < 0xe0 ? 2 : first < 0xf0 ? 3 : 4;
    const letter = first < 0x80 ? String.fromCharCode(first) : textOf(base64Of(bytes.subarray(at, at + length)));
    const visible = letter !== null && !/\p{C}/u.test(letter) && !(letter === "\\" && bytes[at + 1] === 0x78);
    text += visible ? letter : `\\x${hexOf(bytes.subarray(at, at + 1))}`;
    at += visible ? length : 1;
  }
  return text;
}

const NAME_LETTERS_MAX = 1024;

/** A name without its middle if it is very long. Keys often differ only at the end. */
export function brief(name: string): string {
  if (name.length <= NAME_LETTERS_MAX) return name;
  const half = NAME_LETTERS_MAX / 2;
  // A cut must not split a surrogate pair.
  return `${name.slice(0, half).replace(/[\ud800-\udbff]$/, "")}…${name.slice(-half).replace(/^[\udc00-\udfff]/, "")}`;
}

export function keyBytes(text: string): Uint8Array {
  const parts = text.split(/\\x([0-9a-fA-F]{2})/);
  return Uint8Array.from(parts.flatMap((part, at) => (at % 2 === 1 ? [parseInt(part, 16)] : [...new TextEncoder().encode(part)])));
}

export function hexOf(bytes: Uint8Array): string {
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** The text of base64 bytes, or null if they are not text. A cut-off last character is left out. */
export function textOf(base64: string, cut = false): string | null {
  const bytes = bytesOf(base64);
  for (let lost = 0; lost <= (cut ? 3 : 0); lost++) {
    try {
      const text = decoder.decode(bytes.subarray(0, bytes.length - lost));
      return /[\0-\x08\x0e-\x1f]/.test(text) ? null : text;
    } catch {
      // it may end inside a character
    }
  }
  return null;
}

/** Text as it is, anything else as hexadecimal digits. */
export function shown(base64: string, cut = false): string {
  return textOf(base64, cut) ?? `0x${hexOf(bytesOf(base64))}`;
}

/** In the units of the manifest and of the commands. */
export function size(bytes: number | null | undefined): string {
  if (bytes == null) return "–";
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  while (bytes >= 1024 && unit < units.length - 1) {
    bytes /= 1024;
    unit++;
  }
  return `${unit === 0 || bytes >= 100 ? Math.round(bytes) : bytes.toFixed(1)} ${units[unit]}`;
}

export function count(number: number | null | undefined): string {
  return number?.toString().replace(/\B(?=(\d{3})+$)/g, ",") ?? "–";
}

export function milliseconds(ms: number | null): string {
  if (ms === null) return "–";
  return ms < 10 ? `${ms.toFixed(1)} ms` : `${count(Math.round(ms))} ms`;
}

/** How long ago, in the largest unit that fits. */
export function duration(ms: number): string {
  if (Number.isNaN(ms)) return "–";
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 90) return `${seconds} s`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.round(seconds / 3600)} h`;
  return `${count(Math.round(seconds / 86400))} days`;
}

export function clock(ms: number): string {
  const date = new Date(ms);
  return [date.getHours(), date.getMinutes(), date.getSeconds()].map((part) => `${part}`.padStart(2, "0")).join(":");
}

export function day(ms: number): string {
  const [, month, date, year] = new Date(ms).toDateString().split(" ");
  return `${Number(date)} ${month} ${year}`;
}

export function plural(number: number, one: string, many = `${one}s`): string {
  return `${count(number)} ${number === 1 ? one : many}`;
}
