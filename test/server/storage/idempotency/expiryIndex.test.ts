/** Tests the expiry index of a definition: stale entries, and its sweeps and purges beside other commits. */
import { assert } from "@effect/vitest"
import { Array, Effect, Schedule } from "effect"
import { Admin, type Backend, Tuple } from "effect-dgen"
import { Expiries } from "../../../../src/internal/server/storage/rows/alarmIndex.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { controlledProcess, keyOfWrite, overtake } from "../../../support/commits.ts"
import { inTable, mustMatch } from "../../../support/matchers.ts"
import { assertConsistent, race } from "../../../support/races.ts"
import { inTenant, interceptedTenant, overwrite, rowsUnder } from "../../support.ts"
import { HostedCheckout, keyRows, kinds, poison, tuid } from "./support.ts"

const test = (title: string, body: Parameters<typeof race>[1]) => race(title, body, "240 minutes")

const NO_ROWS = [0, 0, 0, 0, 0]

const index = CurrentTenant.useSync(({ prefix }) => Expiries.in(prefix, ["HostedCheckout"]))

for (const [kind, { client, hosted, kill, run }] of Object.entries(kinds)) {
  const restart = hosted ? Effect.void : run()
  const pay = (item: string) =>
    Effect.flatMap(client, (server) => server.call("Pay", { item }, { idempotencyKey: "key" }))

  test(`the stale entry of a killed ${kind} server is no finding, and expires without its successor's key`, function*() {
    yield* Effect.all([run(), pay("old"), kill, assertConsistent])
    assert.deepStrictEqual(yield* keyRows, [0, 0, 1, 0, 0])
    yield* Effect.all([Effect.sleep("20 minutes"), restart, pay("new"), assertConsistent, Effect.sleep("59 minutes")])
    assert.deepStrictEqual(yield* keyRows, [1, 0, 1, 0, 0])
    assert.strictEqual(yield* pay("new"), "new 1")
    yield* Effect.sleep("2 minutes")
    assert.deepStrictEqual(yield* keyRows, NO_ROWS)
  })
}

for (const [kind, { client, run }] of Object.entries(kinds)) {
  const note = (idempotencyKey: string) => ["Note", { item: idempotencyKey, times: 1 }, { idempotencyKey }] as const
  const done = Effect.flatMap(client, (server) => Effect.map(server.state, (state) => state?.done))

  /** Handles the keys "a" and "b". A repetition of "a" stays queued behind a crashing call, for several retentions. */
  const blockQueue = Effect.gen(function*() {
    poison.isFixed = false
    yield* Effect.addFinalizer(() => Effect.sync(() => poison.isFixed = false))
    const server = yield* client
    yield* server.castAll([note("a"), note("b")])
    yield* Effect.ignore(server.call("Pay", { item: "die" }, { timeout: 1 }))
    yield* server.cast(...note("a"))
    yield* run({ deadLetterThreshold: Infinity, restart: Schedule.spaced("5 minutes") })
    yield* Effect.sleep("130 minutes")
    assert.deepStrictEqual(yield* done, ["a 1", "b 1"])
    return server
  })

  test(`a repetition is dropped although it has waited in the queue of a ${kind} server beyond the retention`, function*() {
    yield* blockQueue
    yield* assertConsistent
    const { items } = yield* Admin.tenants.problems()
    assert.notInclude(items.map(({ _tag }) => _tag), "overdueRemoval")
    poison.isFixed = true
    yield* Effect.sleep("70 minutes")
    assert.deepStrictEqual(yield* done, ["a 1", "b 1", "die"])
    assert.deepStrictEqual(yield* keyRows, NO_ROWS)
  })

  test(`a key is free after its retention, although the blocked queue of a ${kind} server keeps its record`, function*() {
    const server = yield* blockQueue
    assert.deepStrictEqual(yield* server.result("b"), { _tag: "Unknown" })
    yield* server.cast(...note("b"))
    poison.isFixed = true
    yield* Effect.sleep("10 minutes")
    assert.deepStrictEqual(yield* done, ["a 1", "b 1", "die", "b 1"])
    yield* assertConsistent
  })
}

const { client, kill, run } = kinds.hosted

const pay = (idempotencyKey: string) =>
  Effect.flatMap(client, (server) => server.call("Pay", { item: "pay" }, { idempotencyKey }))

/** Stores records in a host that then stops, and waits until they have expired. */
const expire = (keys: ReadonlyArray<string>) =>
  Effect.scoped(Effect.gen(function*() {
    const server = yield* Effect.andThen(run(), client)
    yield* server.castAll(keys.map((idempotencyKey) => ["Bare", undefined, { idempotencyKey }] as const))
    yield* Effect.sleep("1 minute")
  })).pipe(Effect.andThen(Effect.sleep("2 hours")))

/** Opens the tenant in another process, and records the writes of its commits that touch the expiry index. */
const observeCommits = Effect.gen(function*() {
  const commits: Array<ReadonlyArray<string>> = []
  const toText = (write: Backend.Mutation) => Buffer.from(keyOfWrite(write)).toString("latin1")
  const isEntry = mustMatch("a write to the expiry index", inTable(Expiries))
  const tenant = yield* interceptedTenant({
    before: ({ mutations }) =>
      Effect.sync(() => {
        if (mutations.map(keyOfWrite).some(isEntry)) commits.push(mutations.map(toText))
      })
  })
  return { commits, run: inTenant(tenant) }
})

test("a key that is used again while its expired record is being deleted is kept for a whole retention", function*() {
  yield* expire(["key"])
  const sweeper = yield* controlledProcess
  const held = yield* sweeper.hold("expiry")
  yield* Effect.all([sweeper.run(run()), held.reached, Effect.andThen(run(), pay("key")), held.release])
  yield* Effect.sleep("59 minutes")
  assert.strictEqual(yield* pay("key"), "pay 2")
})

test("the records of one server are deleted in full batches, which write no other row of that server", function*() {
  yield* expire(Array.makeBy(1_000, String))
  const observed = yield* observeCommits
  yield* Effect.andThen(observed.run(run()), Effect.sleep("1 second"))
  assert.deepStrictEqual(yield* keyRows, NO_ROWS)
  // A batch has up to 400 records.
  assert.lengthOf(observed.commits, 3)
  const writes = observed.commits.flat().filter((key) => key.includes("HostedCheckout"))
  assert.deepStrictEqual(writes.filter((key) => !key.includes("idem") && !key.includes("expiry")), [])
})

test("a trickle of records is deleted with one commit in ten seconds", function*() {
  const observed = yield* observeCommits
  yield* observed.run(run())
  for (let second = 0; second < 60; second++) yield* Effect.delay(pay(`${second}`), "1 second")
  yield* Effect.sleep("1 second")
  observed.commits.length = 0
  yield* Effect.sleep("61 minutes")
  assert.deepStrictEqual(yield* keyRows, NO_ROWS)
  assert.isAtMost(observed.commits.length, 7)
})

test("damaged entries, and one that is due before its record, are deleted and free no key", function*() {
  yield* Effect.andThen(run(), pay("key"))
  const { prefix } = yield* index
  const [shard] = Tuple.unpack((yield* rowsUnder(prefix))[0]!.key, prefix.length)
  const entries = [
    [shard!, 1, tuid, "key"],
    [shard!, 1, tuid],
    [shard!, "soon"],
    [shard!, NaN, tuid, "key"],
    ["no shard"]
  ]
  yield* overwrite(entries.map((entry) => ({ op: "set", key: Tuple.pack(entry, prefix), value: new Uint8Array(0) })))
  yield* Effect.sleep("59 minutes")
  assert.deepStrictEqual(yield* keyRows, [1, 0, 1, 0, 0])
  assert.strictEqual(yield* pay("key"), "pay 1")
})

const purge = HostedCheckout.purge({ prefix: tuid })

test("a purge keeps the entry of a key that a new server has stored meanwhile, even if it equals a stale one", function*() {
  yield* Effect.all([run(), pay("key"), pay("other"), kill])
  const [stale] = yield* rowsUnder((yield* index).prefix)
  // No virtual time passes, so the new record expires at the same time as the old one.
  yield* overtake(purge, pay("key"), "expiry")
  assert.deepStrictEqual(yield* rowsUnder((yield* index).prefix), [stale!])
  yield* Effect.sleep("61 minutes")
  assert.deepStrictEqual(yield* keyRows, NO_ROWS)
})
