/** The CLI lists concurrency keys and changes limits. */
import { assert, it } from "@effect/vitest"
import { Duration, Effect, Layer, Schema } from "effect"
import { DgenWorkflow, Jobs, SqliteBackend, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import * as path from "node:path"
import { temporaryFolder } from "../../support/temporary.ts"
import { run } from "./run.ts"

const Mail = Jobs.make("mail", { data: Schema.Null })

it.live("the CLI shows whose backlog it is, and sets and clears limits", () => {
  const filename = path.join(temporaryFolder(), "keys.db")
  const jobs = (...args: ReadonlyArray<string>) =>
    run(["jobs", ...args, "--tenant", "app", "--store", `sqlite:${filename}`], { write: () => true })
  const setLimits = (...args: ReadonlyArray<string>) =>
    jobs("set-limits", "mail", `--concurrency-key=["eu",7]`, ...args)
  const limits = Tenant.transact(Mail.getLimits(["eu", 7]))
  return Effect.gen(function*() {
    const keys = [undefined, "small", ["eu", 7], ["eu", 7]]
    yield* Tenant.transact(Effect.forEach(keys, (concurrencyKey, id) => Mail.add(id, null, { concurrencyKey })))
    assert.strictEqual(
      yield* setLimits("--max-running=3", "--rate-limit=100/minute", "--paused-until=2100-01-01T00:00:00Z"),
      `Limits of the key ["eu",7] of "mail": 3 at a time, 100 per 1m, paused until 2100-01-01T00:00:00Z.\n`
    )
    assert.match(
      yield* jobs("keys", "mail"),
      /\(no key\) +1 +0 +0 .*a worker\n"small" +1 .*\n\["eu",7] +2 +0 +0 .*the end of its pause.* 3 at a time/
    )
    assert.notInclude(yield* jobs("keys", "mail", "--min-due=2"), "small")

    const before = yield* limits
    for (
      const flag of [
        "max-running=0",
        "max-running=",
        "rate-limit=100",
        "rate-limit=1/moon",
        "paused-until=soon",
        "paused-until=1969-12-31"
      ]
    ) {
      assert.deepInclude(yield* Effect.flip(setLimits(`--${flag}`)), { _tag: "InvalidOption" }, flag)
    }
    assert.deepStrictEqual(yield* limits, before)
    yield* setLimits("--max-running=null", "--rate-limit=5/10 seconds", "--paused-until=null")
    const rateLimit = { limit: 5, window: Duration.seconds(10) }
    assert.deepStrictEqual(yield* limits, { maxRunning: undefined, rateLimit, pausedUntil: undefined })
    assert.include(yield* setLimits("--max-running=Infinity"), "any number at a time")
    yield* jobs("set-limits", "mail", "--max-running=20")
    assert.include(yield* jobs("types"), "20 at a time")
  }).pipe(Effect.provide(Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename }))))
})

it.live("the CLI shows the executions in progress of a workflow's keys, and sets their limit", () => {
  const Deploy = Workflow.make("Deploy", { payload: {}, idempotencyKey: () => "a" })
    .annotate(DgenWorkflow.Limits, { concurrencyKey: () => "prod", maxInProgressPerConcurrencyKey: 1 })
  const filename = path.join(temporaryFolder(), "places.db")
  const workflows = (...args: ReadonlyArray<string>) =>
    run(["workflows", ...args, "--tenant", "app", "--store", `sqlite:${filename}`], { write: () => true })
  const setLimit = (limit: string) =>
    workflows("set-limits", "Deploy", "--concurrency-key=prod", `--max-in-progress=${limit}`)
  return Effect.gen(function*() {
    yield* Tenant.transact(DgenWorkflow.startTx(Deploy, {}))
    assert.include(yield* setLimit("0"), ": 0 in progress.")
    assert.match(yield* workflows("keys", "Deploy"), /RUNNING +IN PROGRESS .*\n"prod" +1 +0 +0 +0 .*a place/)
    assert.deepInclude(yield* Effect.flip(setLimit("some")), { _tag: "InvalidOption" })
    assert.include(yield* setLimit("null"), "those of the definition")
  }).pipe(Effect.provide(Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename }))))
})
