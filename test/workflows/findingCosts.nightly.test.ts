/** Counts what finding an execution costs. `EXECUTIONS=1000000` sets the size of the larger store. */
import { assert, it } from "@effect/vitest"
import { Array, Effect, Layer } from "effect"
import { Admin, Backend, DgenWorkflow, MemoryBackend, Tenant, type Transaction } from "effect-dgen"
import { Retention } from "../../src/internal/jobs/storage/manifest.ts"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { originRows } from "../../src/internal/workflows/storage/layout.ts"
import { packStarter } from "../../src/internal/workflows/storage/startingServer.ts"
import { jobTypeOf, writeState } from "../../src/internal/workflows/storage/stateMachine.ts"
import { itVirtual } from "../support/itVirtual.ts"
import { byTier } from "../support/tier.ts"
import { withLocalDigest } from "../support/virtualTime.ts"
import { aroundCommits, Flow, inOrder } from "./observe.ts"
import { step } from "./support.ts"

const { workflows } = Admin

const LARGE = Number(process.env["EXECUTIONS"] ?? byTier({ quick: 5_000, full: 50_000 }))

/** Writes the rows that lists and searches read. Execution `n` starts at time `n`, and only execution 500 has failed. */
const writeExecution = (n: number) =>
  withAttempt((tx) =>
    Effect.sync(() => {
      const address = { workflow: "Flow", id: `id-${n}` }
      const state = writeState(tx, address, undefined, {
        status: n === 500 ? "failed" : n % 2 === 0 ? "succeeded" : "suspended",
        startedAt: n,
        key: n === 500 ? "rare" : `order-${n}`,
        starter: packStarter("Desk", [n === 500 ? "quiet" : "busy"])
      })
      for (const key of originRows(tx, address, state)) tx.set(key, new Uint8Array(0))
    })
  )

type Query = Effect.Effect<{ readonly items: ReadonlyArray<unknown> }, unknown, Transaction.Transaction>

/** Each query with the number of its results. */
const QUERIES: Readonly<Record<string, readonly [Query, number]>> = {
  "all": [workflows.list(), 100],
  "a workflow": [workflows.list({ workflow: "Flow" }), 100],
  "a common status": [workflows.list({ status: "succeeded" }), 100],
  "a rare status": [workflows.list({ status: "failed" }), 1],
  "no status": [workflows.list({ status: "stopped" }), 0],
  "an old range": [workflows.list({ startedAfter: 10, startedBefore: 15 }), 5],
  "before a time": [workflows.list({ startedBefore: 3 }), 3],
  "after the last": [workflows.list({ startedAfter: 1e9 }), 0],
  "a rare status in a wide range": [workflows.list({ status: "failed", startedAfter: 0, startedBefore: 1e9 }), 1],
  "a second page": [Effect.flatMap(workflows.list(), ({ cursor }) => workflows.list({ cursor })), 100],
  "a busy server": [workflows.startedBy("Desk", ["busy"]), 100],
  "a quiet server": [workflows.startedBy("Desk", ["quiet"]), 1],
  "a common key": [Admin.search("order-"), 20],
  "a common id": [Admin.search("id-"), 20],
  "a rare key": [Admin.search("rare"), 1],
  "no key": [Admin.search("order-x"), 0]
}

/** Runs a test with a backend that counts. Each read request is at most one round trip. */
const withCounts = <A, E>(
  test: (counts: Record<"requests" | "rows" | "commits", number>) => Effect.Effect<A, E, Tenant.Tenant>
) => {
  const counts = { requests: 0, rows: 0, commits: 0 }
  const counting = aroundCommits(
    (commit) => (counts.commits++, commit),
    (rows) => (counts.requests++, counts.rows += rows)
  )
  const backend = Layer.provide(Layer.effect(Backend.Backend, counting), MemoryBackend.layer)
  return Effect.provide(test(counts), Layer.fresh(Layer.provide(Tenant.layer(["costs"]), backend)))
}

const measure = (size: number) =>
  withCounts(Effect.fnUntraced(function*(counts) {
    // The row of a registered workflow.
    yield* Tenant.transact(
      withAttempt((tx) => Effect.sync(() => Retention.in(tx.prefix, [jobTypeOf("Flow")]).set(tx, [], 1)))
    )
    for (const batch of Array.chunksOf(Array.range(0, size - 1), 1_000)) {
      yield* Tenant.transact(Effect.forEach(batch, writeExecution))
    }
    const costs: Record<string, object> = {}
    for (const [name, [query, results]] of Object.entries(QUERIES)) {
      Object.assign(counts, { requests: 0, rows: 0 })
      assert.lengthOf((yield* Effect.orDie(Tenant.transact(query))).items, results, name)
      costs[name] = { requests: counts.requests, rows: counts.rows }
    }
    counts.rows = 0
    yield* Tenant.transact(workflows.types())
    assert.isBelow(counts.rows, 2_100, "each of the two common statuses is counted up to 1,000")
    return costs
  }))

it.live(
  "every list and search of executions makes the same requests and reads as many rows in a larger store",
  () =>
    Effect.gen(function*() {
      assert.deepStrictEqual(yield* measure(LARGE), yield* measure(1_000))
    }),
  190_000
)

/** Returns the commits of concurrent executions whose three steps each take `millis`. */
const countCommits = (executions: number, millis: number) =>
  withCounts((counts) => {
    const body = inOrder(...["a", "b", "c"].map((name) => step([], name, Effect.sleep(millis))))
    return Effect.gen(function*() {
      yield* Effect.sleep(100)
      counts.commits = 0
      // Different start times keep the executions from sharing their own commits.
      const execute = (n: number) => Effect.delay(Flow.execute({ n }), 7 * n)
      yield* Effect.forEach(Array.range(1, executions), execute, { concurrency: "unbounded" })
      return counts.commits
    }).pipe(Effect.provide(Layer.provideMerge(Flow.toLayer(() => body), DgenWorkflow.layer())), withLocalDigest)
  })

itVirtual(
  "showing activities costs no commit if they take under a second, and otherwise at most one per second for all executions",
  () =>
    Effect.gen(function*() {
      assert.strictEqual(yield* countCommits(1, 900), 5)
      assert.isAtMost(yield* countCommits(40, 2_500), 40 * 5 + 8)
    })
)
