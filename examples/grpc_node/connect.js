// Creates a client of shardkv's gRPC service. For TLS, set SHARDKV_TLS_CA, SHARDKV_TLS_KEY and SHARDKV_TLS_CERT.
import { readFileSync } from "node:fs";
import { isIPv4 } from "node:net";
import { checkServerIdentity, createSecureContext } from "node:tls";
import grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";

// A request's unknown fields are dropped without an error. With `keepCase`, the names are those of kv.proto,
// such as `ttl_ms`.
const LOADER_OPTIONS = { keepCase: true, longs: Number, defaults: true };

// Any replica serves any call. If one dies during a call, gRPC itself repeats the call at the next.
const retryPolicy = {
  maxAttempts: 5,
  initialBackoff: "0.1s",
  maxBackoff: "1s",
  backoffMultiplier: 2,
  retryableStatusCodes: ["UNAVAILABLE"],
};
const config = { loadBalancingConfig: [{ round_robin: {} }], methodConfig: [{ name: [{}], retryPolicy }] };

const CHANNEL_OPTIONS = {
  "grpc.service_config": JSON.stringify(config),
  // A machine that is off or hangs closes no connection, so only a ping without a reply reveals it.
  "grpc.keepalive_time_ms": 1000,
  "grpc.keepalive_permit_without_calls": 1,
  // By default, gRPC may take two minutes to notice that a node is back, and 30 seconds to look for new ones.
  "grpc.max_reconnect_backoff_ms": 1000,
  "grpc.dns_min_time_between_resolutions_ms": 1000,
  // By default, all clients of a process that have equal options share one connection to each node.
  "grpc.use_local_subchannel_pool": 1,
  // gRPC repeats only the requests that it has kept. By default, it keeps 1 MiB for a call and 16 MiB for a client.
  "grpc.per_rpc_retry_buffer_size": 18874368,
  "grpc.retry_buffer_size": 268435456,
};

// `addresses` is NAME:PORT or IP:PORT,IP:PORT,...
//
// grpc-js drops a connection if it has not read the reply to a ping within `pingTimeoutMs`, even if the cause is
// that this program has blocked its event loop. gRPC then repeats the open calls, but the watches end. So lower
// the timeout only for a client without watches.
export function connect(proto, addresses, { pingTimeoutMs = 20_000 } = {}) {
  const { KV } = grpc.loadPackageDefinition(loadSync(proto, LOADER_OPTIONS)).shardkv.shardkv;
  const options = { ...CHANNEL_OPTIONS, "grpc.keepalive_timeout_ms": pingTimeoutMs };
  const hosts = addresses.split(",").map((address) => address.split(":")[0]);
  if (hosts.every(isIPv4)) {
    // Node.js refuses an IP address as the server name of TLS. Certificates are still checked against `hosts`.
    const withName = { ...options, "grpc.ssl_target_name_override": "shardkv" };
    return new KV(`ipv4:${addresses}`, credentialsFor(hosts), withName);
  }
  if (hosts.length > 1) {
    throw new Error(`cannot connect to ${addresses}: give one DNS name, or a list of IPv4 addresses`);
  }
  return new KV(`dns:${addresses}`, credentialsFor(), options);
}

// gRPC checks every node's certificate against the first address of a list, which only the first node's has.
// Any node may serve any call, so with a list of `hosts`, a certificate for any of them is accepted. The check
// that the CA has signed it is separate, and still applies.
function credentialsFor(hosts) {
  const files = ["CA", "KEY", "CERT"].map((name) => process.env[`SHARDKV_TLS_${name}`]);
  if (!files[0]) {
    return grpc.credentials.createInsecure();
  }
  const checkAnyHost = (_firstHost, certificate) => {
    const errors = hosts.map((host) => checkServerIdentity(host, certificate));
    return errors.includes(undefined) ? undefined : errors[0];
  };
  const verification = hosts ? { checkServerIdentity: checkAnyHost } : {};
  const [ca, key, cert] = files.map((file) => readFileSync(file));
  // By default, Node.js ends a chain only at a root, but the cluster's CA may be an intermediate one.
  const context = createSecureContext({ ca, key, cert, allowPartialTrustChain: true });
  return grpc.credentials.createFromSecureContext(context, verification);
}
