// Calls the proxy with the generated code, and prints what it has received as one JSON object.
// Usage: node client.js URL json|proto LOGIN. The login has rights only for the prefix app/.
import { ConnectError, Code, createClient } from "@connectrpc/connect";
import { createConnectTransport } from "@connectrpc/connect-node";
import { KV } from "./kv_pb.js";

const [baseUrl, codec, login] = process.argv.slice(2);
const bytes = (text) => Buffer.from(text);
const hex = (data) => Buffer.from(data).toString("hex");
const prefix = `app/${codec}/`;
const key = (name) => bytes(prefix + name);

function clientWith(login) {
  const addLogin = (next) => (request) => {
    request.header.set("Authorization", `Bearer ${login}`);
    return next(request);
  };
  const interceptors = login ? [addLogin] : [];
  const useBinaryFormat = codec === "proto";
  return createClient(KV, createConnectTransport({ baseUrl, httpVersion: "1.1", useBinaryFormat, interceptors }));
}

const kv = clientWith(login);
const firstReply = (stream) => stream[Symbol.asyncIterator]().next();

async function unaryCalls() {
  await kv.put({ key: key("binary"), value: Uint8Array.of(0, 0xfb, 0xff) });
  const stored = await kv.get({ key: key("binary") });
  const absent = await kv.get({ key: key("absent") });
  // A JavaScript number cannot hold this amount exactly.
  const increment = { key: key("counter"), by: 2n ** 53n + 1n };
  const once = { headers: { "Idempotency-Key": `only-once-${codec}` } };
  await kv.incr(increment, once);
  const repeated = await kv.incr(increment, once);
  return { value: hex(stored.value), found: [stored.found, absent.found], counter: String(repeated.value) };
}

// Each event causes the next write, so the stream ends only if its events are not buffered.
async function watchedEvents() {
  const events = [];
  const cancellation = new AbortController();
  const range = { start: key("watched"), end: key("watched\0") };
  for await (const { what } of kv.watch(range, { signal: cancellation.signal })) {
    if (what.case === "reset") {
      events.push("reset");
      await kv.put({ key: key("watched"), value: bytes("first") });
    } else if (!what.value.absent) {
      events.push(Buffer.from(what.value.value).toString());
      await kv.delete({ key: key("watched") });
    } else {
      events.push("deleted");
      break;
    }
  }
  cancellation.abort();
  return events;
}

async function failureOf(call) {
  try {
    await call;
    return null;
  } catch (error) {
    if (!(error instanceof ConnectError)) throw error;
    return [Code[error.code], error.metadata.get("shardkv-error")];
  }
}

const results = {
  unary: await unaryCalls(),
  watch: await watchedEvents(),
  errors: {
    notANumber: await failureOf(kv.incr({ key: key("binary"), by: 1n })),
    invalidWatchToken: await failureOf(firstReply(kv.watch({ start: key("a"), end: key("b"), after: "?" }))),
  },
  logins: {
    none: await failureOf(clientWith("").get({ key: key("binary") })),
    wrong: await failureOf(clientWith("app:wrong").get({ key: key("binary") })),
    noneInWatch: await failureOf(firstReply(clientWith("").watch({ start: key("a"), end: key("b") }))),
    forbiddenKey: await failureOf(kv.put({ key: bytes("other"), value: bytes("x") })),
  },
};
console.log(JSON.stringify(results));
