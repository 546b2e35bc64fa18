// A client whose types are generated from the handlers in app.py. In this folder:
//
//   flowfabric server &
//   flowfabric worker app:ff &
//   npm install && npm start

import createClient from "openapi-fetch";
import type { components, paths } from "./api.js";

type Schemas = components["schemas"];
type Update = paths["/v1/runs/{id}/follow"]["get"]["responses"][200]["content"]["text/event-stream"];

const api = createClient<paths>({
  baseUrl: process.env.FLOWFABRIC_SERVER ?? "http://127.0.0.1:9090",
  headers: process.env.FF_TOKEN ? { Authorization: `Bearer ${process.env.FF_TOKEN}` } : {},
});
const wait = { wait_ms: 30_000 };

/** Return a response's data, or throw its error. */
function dataOf<T>({ data, error }: { data?: T; error?: Schemas["Problem"] }): NonNullable<T> {
  if (data == null) throw new Error(error?.message ?? error?.error);
  return data;
}

/** Describe a run. Its handler determines the type of its result. */
function describe(run: Schemas["Run"]): string {
  if (run.public_state !== "completed") return `${run.kind} is ${run.public_state}`;
  switch (run.kind) {
    case "order":
      return `Paid ${run.result?.total} cents with ${run.result?.reference}`;
    case "label":
      return `Send it to ${run.result?.toUpperCase()}`;
    case "catalogue/count":
      return `${run.result?.toFixed()} categories`;
  }
}

/** Yield a run's updates until it has ended. */
async function* follow(id: string): AsyncGenerator<Update> {
  const body = dataOf(await api.GET("/v1/runs/{id}/follow", { params: { path: { id } }, parseAs: "stream" }));
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    const lines = (rest + part.value).split("\n");
    rest = lines.pop() ?? "";
    for (const line of lines) if (line.startsWith("data: ")) yield JSON.parse(line.slice(6));
  }
}

// Submit an order, pay for it, and follow it to its end.
const key = `orders/${crypto.randomUUID()}`;
const input = { customer: "acme", items: [{ name: "lamp", cents: 1990, quantity: 2 }, { name: "bulb", cents: 20 }] };
const order = dataOf(await api.POST("/v1/runs", { body: { kind: "order", input, idempotency_key: key } }));
const path = { id: order.execution_id };
dataOf(await api.POST("/v1/runs/{id}/signals/paid", { params: { path }, body: { reference: "card 17" } }));
for await (const update of follow(order.execution_id)) {
  if (update.type === "frame") console.log(`${update.frame_type}: ${JSON.stringify(update.payload)}`);
  if (update.type === "ended") console.log(describe(update.run));
}

// Find it again by its key.
const found = dataOf(await api.GET("/v1/runs/by-key/{key}", { params: { path: { key } } }));
if (found.kind === "order") console.log(`Ordered by ${found.input?.customer}`);
const { steps } = dataOf(await api.GET("/v1/runs/{id}/steps", { params: { path, query: { order: "slowest" } } }));
console.log(`Slowest step: ${steps[0]?.name}`);

// Correct the input of a run that has failed.
const address = { street: "Main Street 1", postcode: "1O115" };
const label = dataOf(await api.POST("/v1/runs", { params: { query: wait }, body: { kind: "label", input: address } }));
console.log(describe(label));
const failed = { id: label.execution_id };
const body = { input: { ...address, postcode: "10115" }, keep_journal: false };
dataOf(await api.POST("/v1/runs/{id}/replay", { params: { path: failed }, body }));
console.log(describe(dataOf(await api.GET("/v1/runs/{id}", { params: { path: failed, query: wait } }))));

// Types may be recursive.
const home = { name: "home", children: [{ name: "light", children: [{ name: "lamps" }] }] };
const count = await api.POST("/v1/runs", { params: { query: wait }, body: { kind: "catalogue/count", input: home } });
console.log(describe(dataOf(count)));
