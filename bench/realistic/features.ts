/** The rows of `bench/realistic/main.ts`, which its main process and its measured processes share. */
import type { Load } from "../support/load.ts"

/** What the handler does besides incrementing its counter. */
export const FEATURES = {
  plain: "plain",
  key: "has an idempotency key",
  event: "emits an event",
  index: "claims a unique key",
  cast: "casts to another server",
  action: "requests a durable action",
  timer: "sets a timer",
  job: "adds a job",
  workflow: "starts a workflow",
  callTx: "calls another server with `callTx`",
  shared: "calls one common server with `callTx`",
  replace: "replaces a timer",
  cancel: "sets or cancels a timer",
  find: "reads an index",
  four: "uses four features"
} as const

export type Feature = keyof typeof FEATURES

/** The proportions of pgbench's tables. */
export const ACCOUNTS_PER_BRANCH = 100_000
export const TELLERS_PER_BRANCH = 10

export interface HandlerLoad extends Load {
  /** For `tpcb`, `servers` is the number of branches, and the branches' counts are checked. */
  readonly feature: Feature | "tpcb"
}
