/** Node runs TypeScript without checking its types, so any function of an application can be `async` by mistake. */
import { spawnSync } from "node:child_process"
import * as path from "node:path"
import { assert, it } from "vitest"

/** Each message, with the places in `asyncHandlersChild.ts` that must cause it. */
const MESSAGES: Record<string, ReadonlyArray<string>> = {
  "waited for something outside its transaction": ["call", "callTx", "cast", "info", "timer", "update"],
  "must return an Effect, so it cannot be async": [
    "locked handler",
    "action",
    "dead-letter handler",
    "projection",
    "transactional projection",
    "onDelete",
    "follow",
    "authorize",
    "job",
    "batch",
    "workflow",
    "compensation"
  ],
  "must return an Effect, not a promise": ["init", "durable action"],
  "must return a value or an Effect, not a promise": [
    "toTuid",
    "proxy's idempotencyKey",
    "fromRequest",
    "view",
    "exposed event"
  ],
  "must return a plain value, not a promise": [
    "migration",
    "updateProgress",
    "schedule's data",
    "workflow's idempotencyKey",
    "idempotencyKey in startTx",
    "idempotencyKey in a client",
    "concurrencyKey",
    "priority"
  ],
  "[[state.email]], not a promise": ["index"],
  "must return a boolean, not a promise": ["where"],
  "the handler's result is a promise": ["durable action's result", "job's promise", "batch's promises"],
  "the handler's result is an effect": ["job's effect"],
  "its result cannot be stored: it is an effect": ["job's completed effect"],
  "is a promise. Wait for it": ["workflow's result", "activity's result"],
  "the execute of the activity \"step\" must be an Effect": ["activityTx", "activitySql"],
  "onProgress has failed": ["onProgress of tenants.check", "onProgress of Deployment.check"]
}

it("an async function that throws is reported wherever the library calls it, and the process lives", () => {
  const args = ["--conditions=effect-dgen-source", path.join(import.meta.dirname, "asyncHandlersChild.ts")]
  const { status, stderr, stdout } = spawnSync(process.execPath, args, { encoding: "utf8" })
  assert.strictEqual(status, 0, stderr)
  const reports = new Map<string, string>(stdout.trim().split("\n").map((line) => JSON.parse(line)))
  assert.sameMembers([...reports.keys()], Object.values(MESSAGES).flat())
  const unexplained = Object.entries(MESSAGES).flatMap(([message, places]) =>
    places.filter((place) => !reports.get(place)!.includes(message)).map((place) => [place, reports.get(place)])
  )
  assert.deepStrictEqual(unexplained, [])
})
