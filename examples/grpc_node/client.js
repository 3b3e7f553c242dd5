// Increments a counter, exactly once per call. Usage: node client.js KV_PROTO ADDRESSES [CALLS]
// ADDRESSES is NAME:PORT or IP:PORT,IP:PORT,... For TLS, set SHARDKV_TLS_CA, SHARDKV_TLS_KEY and SHARDKV_TLS_CERT.
import { randomBytes } from "node:crypto";
import { promisify } from "node:util";
import { connect } from "./connect.js";

const [proto, addresses, calls = 10] = process.argv.slice(2);
// This client has no watches, so it can give up quickly on a node that does not reply.
const kv = connect(proto, addresses, { pingTimeoutMs: 1000 });
const incr = promisify(kv.Incr.bind(kv));

const session = randomBytes(16); // With an identity, a repeated write is applied once.
for (let seq = 1; seq <= calls; seq++) {
  const { value } = await incr({ key: Buffer.from("visits"), by: 1, identity: { session, seq, acked_below: seq } });
  console.log(value);
}
kv.close();
