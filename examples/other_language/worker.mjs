// A worker in JavaScript, without dependencies: FF_URL=http://127.0.0.1:9090 node worker.mjs
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

const { FF_URL, FF_TOKEN } = process.env;
const lease_ttl_ms = 30_000;

const handlers = {
  async slugify(title) {
    return title.toLowerCase().match(/\w+/g).join("-");
  },
};

// Retry a request while the server is unreachable or busy. The idempotency key makes that safe.
async function post(path, body) {
  const headers = { "Content-Type": "application/json", "Idempotency-Key": randomUUID() };
  if (FF_TOKEN) headers.Authorization = `Bearer ${FF_TOKEN}`;
  const request = { method: "POST", headers, body: JSON.stringify(body) };
  for (let tries = 0; tries < 120; tries++) {
    const response = await fetch(FF_URL + path, request).catch(() => null);
    if (response?.ok) return response.json();
    if (response && response.status < 500 && response.status !== 429) throw new Error(await response.text());
    await sleep(500);
  }
  throw new Error(`${FF_URL} has not answered for a minute`);
}

async function run(claim) {
  const { execution_id, attempt_index, lease_id, lease_epoch, attempt_id } = claim;
  // The fence proves that the lease is ours. Once another worker has taken over, the server refuses it.
  const held = { execution_id, attempt_index, fence: { lease_id, lease_epoch, attempt_id } };
  const send = (command, fields) => post(`/v1/commands/${command}`, { ...held, ...fields }).catch(console.error);

  const heartbeat = setInterval(() => send("renew_lease", { lease_ttl_ms }), lease_ttl_ms / 3);
  try {
    const result = await handlers[claim.execution_kind](JSON.parse(Buffer.from(claim.input_payload, "base64")));
    const result_payload = Buffer.from(JSON.stringify(result ?? null)).toString("base64");
    await send("complete_execution", { result_payload, result_encoding: "json", source: "lease_holder" });
  } catch (error) {
    const failure_reason = String(error);
    await send("fail_execution", { failure_reason, failure_category: "handler_error", source: "lease_holder" });
  } finally {
    clearInterval(heartbeat);
  }
}

const me = { worker_id: "node", worker_instance_id: randomUUID(), lanes: ["default"], kinds: Object.keys(handlers) };
for (;;) {
  const { claims } = await post("/v1/claims?wait_ms=30000", { ...me, limit: 8, lease_ttl_ms });
  await Promise.all(claims.map(run));
}
