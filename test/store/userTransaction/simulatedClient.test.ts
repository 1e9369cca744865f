/** The part of `transactWith` that runs in the process. A simulated client gives answers that a server rarely does. */
import { assert, it } from "@effect/vitest"
import { Effect, Latch, Layer, Schema } from "effect"
import { DgenServer, MemoryBackend, Tenant, Transaction, Tuple } from "effect-dgen"
import { internalsByBackend } from "../../../src/internal/backend/postgres/driver/internals.ts"
import type { StoreTimeline } from "../../../src/internal/backend/shared/timeline.ts"
import { toHex } from "../../../src/internal/base/encoding/bytes.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { readExistence } from "../../../src/internal/store/transaction/reads/existence.ts"
import { queryJson } from "../../../src/internal/store/userTransaction/clientAdapter.ts"
import { overlappingWrites } from "../../../src/internal/store/userTransaction/overlappingWrites.ts"
import { checkClient } from "../../../src/internal/store/userTransaction/sqlTransaction.ts"
import { runInUserTransaction } from "../../../src/internal/store/userTransaction/transactWith.ts"
import type {
  EncodedMutation,
  ReadResults,
  UserTransactionInfo
} from "../../../src/internal/store/userTransaction/userCall.ts"
import { between, bytes, outcome } from "../../support/driver.ts"
import { randomOperations } from "../../support/mapStore.ts"
import { race } from "../../support/races.ts"
import { makeRandom, seed } from "../../support/seed.ts"

type Body = Effect.Effect<unknown, never, Transaction.Transaction>
type Answers = Partial<UserTransactionInfo & ReadResults & { refusal: string }>

const USUAL: UserTransactionInfo & ReadResults = {
  storeId: "store",
  incarnation: "first",
  isolation: "read committed",
  isRemoved: false,
  version: "1",
  userVersions: 0,
  bytes: 0,
  previousPartition: null,
  rows: [],
  digests: ["digest"],
  pending: [],
  staged: [],
  isUnconfirmed: false
}

/** A backend layer whose standby is away. */
const context = {
  schema: "s",
  incarnations: { current: "first" },
  readPool: { use: async () => {} },
  durability: { confirm: () => new Promise(() => {}) },
  pendingCommits: { limitBacklog: () => {} },
  summaries: { encode: () => "" }
}

/** Runs a call whose statements all get `answers`. Returns its result or reason, and the digests that it has staged. */
const call = Effect.fnUntraced(function*(body: Body, answers: Answers) {
  const tenant = yield* CurrentTenant
  internalsByBackend.set(tenant.backend, { storeId: "store", context: context as never })
  let digests: Array<unknown> | undefined
  const queryRows = async (text: string, values: Array<string>) => {
    if (text.includes("stage_call")) digests = JSON.parse(values.at(-2)!)
    return [[`=${JSON.stringify({ ...USUAL, ...answers })}`]]
  }
  const run = runInUserTransaction(tenant, { queryRows }, body)
  return { result: yield* Effect.catch(run, ({ reason }) => Effect.succeed(reason._tag)), digests }
})

const write = Transaction.set(["n", 1], Uint8Array.of(1))
const read = Effect.map(Transaction.get(["n", 1]), (value) => value?.[0])
const readRange = Effect.map(Transaction.getRange(["n"]), ([row]) => row?.value[0])
const storedKey = Effect.map(CurrentTenant, ({ userPrefix }) => Tuple.pack(["n", 1], userPrefix))

const REFUSALS: ReadonlyArray<readonly [string, Body, Answers, reason: string]> = [
  ["is on another store", write, { storeId: "other" }, "InvalidArgument"],
  ["is on a copy of the store", write, { incarnation: "copy" }, "Unavailable"],
  ["does not find the tenant", write, { isRemoved: true }, "Unavailable"],
  ["would not fire the trigger", write, { refusal: "triggerDisabled" }, "InvalidArgument"],
  ["has used up its size limit", write, { bytes: 10_000_000 }, "TransactionTooLarge"],
  ["has read a commit that is not durable", read, { isUnconfirmed: true }, "Unavailable"],
  ["fails because of a commit that is not durable", Effect.andThen(read, Effect.die("declined")), {
    isUnconfirmed: true
  }, "Unavailable"],
  ["depends on a range at REPEATABLE READ", readRange, { isolation: "repeatable read" }, "InvalidArgument"],
  [
    "depends on a long key at SERIALIZABLE",
    Transaction.get(["x".repeat(3_000)]),
    { isolation: "serializable" },
    "InvalidArgument"
  ],
  ["watches a key", Transaction.watch(["n"]), {}, "InvalidArgument"]
]

for (const [description, body, answers, reason] of REFUSALS) {
  race(`a call stages nothing if its transaction ${description}`, function*() {
    assert.deepStrictEqual(yield* call(body, answers), { result: reason, digests: undefined })
  })
}

race("a call continues the versionstamps of the earlier calls", function*() {
  const { result } = yield* call(withAttempt((tx) => Effect.succeed(tx.nextUserVersion())), { userVersions: 3 })
  assert.strictEqual(result, 3)
})

race("a call that reads a server's state leaves nothing in the tenant layer", function*() {
  class Stock extends DgenServer.Service<Stock>()("Stock", { state: Schema.Int, messages: {} }) {}
  const { scope } = yield* CurrentTenant
  const countFinalizers = () => scope.state._tag === "Open" ? scope.state.finalizers?.size : undefined
  const before = countFinalizers()
  assert.isDefined(before)
  assert.isUndefined((yield* call(Effect.orDie(Stock.stateTx(["a"])), {})).result)
  assert.strictEqual(countFinalizers(), before)
})

race("a call reads unapplied writes in order, and depends on what earlier calls have not overwritten", function*() {
  const key = toHex(yield* storedKey)
  const [set, add] = [["set", key, "05", 0], ["add", key, "01", 0]] as const
  const stamped = ["versionstampedValue", key, "ff".repeat(10), 0] as const
  const appended = ["versionstampedKey", key + "ff".repeat(10), "", key.length / 2] as const
  const cases: Array<[Body, Answers, result: unknown, digests: number | undefined]> = [
    [read, { staged: [add] }, 3, 1],
    [read, { pending: [set], staged: [add] }, 6, 1],
    [read, { staged: [set] }, 5, 0],
    [readRange, { staged: [set] }, 5, 1],
    [read, { staged: [stamped] }, "AccessedUnreadable", undefined],
    [readRange, { staged: [appended] }, "AccessedUnreadable", undefined],
    [read, { pending: [stamped] }, "Conflict", undefined]
  ]
  for (const [body, answers, ...expected] of cases) {
    const { digests, result } = yield* call(body, { rows: [[1, key, "02"]], ...answers })
    assert.deepStrictEqual([result, digests?.length], expected)
  }
})

race("the COMMIT checks that a row which a call has found exists as it did at the read", function*() {
  const key = yield* storedKey
  const answers = { rows: [[1, toHex(key), "02"] as const], digests: ["at the read"] }
  const find = withAttempt((tx) => Effect.map(readExistence(tx, key), () => answers.digests = ["later"]))
  assert.deepStrictEqual((yield* call(find, answers)).digests, [[toHex(key), `${toHex(key)}00`, "at the read", true]])
})

it(`each of the reads in one statement gets exactly the writes to its range (seed ${seed})`, () => {
  const { bounds, some } = randomOperations(makeRandom(), "abcdefgh")
  const encode = (
    [begin, end]: [string, string]
  ): EncodedMutation => ["clearRange", toHex(bytes(begin)), toHex(bytes(end)), 0]
  for (let round = 0; round < 100; round++) {
    const [reads, clears] = [some(1, 5, bounds), some(1, 3, bounds)]
    const expected = reads.map(([low, high]) => clears.filter(([begin, end]) => begin < high && low < end).map(encode))
    assert.deepStrictEqual(overlappingWrites(reads.map((range) => between(...range)), clears.map(encode)), expected)
  }
})

it.effect("a client's error is reported without a wrapper that lists the statement's parameters", () =>
  Effect.gen(function*() {
    const cyclic = new Error("the connection has closed")
    cyclic.cause = cyclic
    const conflict = { code: "40001", severity: "ERROR", message: "could not serialize" }
    for (const [cause, reason] of [[cyclic, "Unavailable"], [conflict, "Conflict"]] as const) {
      const queryRows = () => Promise.reject(new Error("Failed query, params: hunter2", { cause }))
      const error = yield* Effect.flip(queryJson({ queryRows }, "1", []))
      assert.deepStrictEqual([error.reason._tag, error.reason.cause], [reason, cause])
      assert.notInclude(error.message, "hunter2")
    }
  }))

it.effect("a statement fails if the adapter does not return its result", () =>
  Effect.gen(function*() {
    for (const rows of [undefined, [], [["12"]]]) {
      assert.strictEqual(yield* outcome(queryJson({ queryRows: async () => rows! }, "1", [])), "InvalidArgument")
    }
  }))

race("a call stages nothing until its layer has recovered from a failover", function*() {
  const { backend, recovery } = yield* CurrentTenant
  const timeline = backend.timeline as StoreTimeline
  const repaired = Latch.makeUnsafe()
  yield* recovery.addStep(repaired.await)
  timeline.advance()
  assert.deepStrictEqual(yield* call(write, {}), { result: "Unavailable", digests: undefined })
  yield* Effect.forkChild(Effect.delay(repaired.open, 100))
  assert.deepStrictEqual(yield* call(write, {}), { result: undefined, digests: [] })
})

race("a SqlClient for another kind of database is refused", function*() {
  const tenant = yield* CurrentTenant
  internalsByBackend.set(tenant.backend, { storeId: "store", context: context as never })
  const sqlite = { onDialectOrElse: ({ orElse }: { orElse: () => boolean }) => orElse() }
  const error = yield* Effect.flip(checkClient(tenant, sqlite as never, "activitySql", "an activity"))
  assert.include(error.message, "the SqlClient is not for PostgreSQL")
})

// Only the system's clock is checked, so this test runs in real time.
it.live("a call waits for a running check of the clock, and then uses the store's time", () =>
  Effect.gen(function*() {
    const measure = Effect.sync((): void => void (clockCheck.offsetMillis = 86_400_000))
    const clockCheck = { offsetMillis: 0, confirm: () => measure }
    const before = yield* Tenant.transact(Transaction.currentTimeMillis)
    Object.assign((yield* CurrentTenant).backend, { clockCheck })
    assert.isBelow((yield* call(Transaction.currentTimeMillis, {})).result as number, before)
  }).pipe(Effect.provide(Layer.provide(Tenant.layer(["clock"]), MemoryBackend.layer))))
