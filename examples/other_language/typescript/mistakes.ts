// Mistakes that the generated types reject. This file is only compiled: tsc fails if it accepts one of them.

import type { Client } from "openapi-fetch";
import type { components, paths } from "./api.js";

declare const api: Client<paths>;
declare const run: components["schemas"]["Run"];
const params = { path: { id: run.execution_id } };

// @ts-expect-error: there is no such handler
api.POST("/v1/runs", { body: { kind: "refund" } });
// @ts-expect-error: the input is missing
api.POST("/v1/runs", { body: { kind: "order" } });
// @ts-expect-error: the input is that of another handler
api.POST("/v1/runs", { body: { kind: "label", input: { customer: "acme", items: [] } } });
// @ts-expect-error: cents is a number
api.POST("/v1/runs", { body: { kind: "order", input: { customer: "acme", items: [{ name: "lamp", cents: "9" }] } } });
// @ts-expect-error: there is no such carrier
api.POST("/v1/runs", { body: { kind: "order", input: { customer: "acme", items: [], carrier: "sea" } } });
// @ts-expect-error: a nested category lacks its name
api.POST("/v1/runs", { body: { kind: "catalogue/count", input: { name: "home", children: [{}] } } });
// @ts-expect-error: a reference is a string
api.POST("/v1/runs/{id}/signals/paid", { params, body: { reference: 17 } });
// @ts-expect-error: there is no such state
api.GET("/v1/runs", { params: { query: { state: "done" } } });
// @ts-expect-error: only an order's result has a total
run.result?.total;
// @ts-expect-error: the result is null until the run has completed
if (run.kind === "order") run.result.total;
