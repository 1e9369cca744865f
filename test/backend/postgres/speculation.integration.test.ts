/** The result of a wrong speculative read is never committed, returned, or seen together with stored data. */
import { assert, describe } from "@effect/vitest"
import { Cause, Deferred, Effect, Exit, Fiber, Layer, Schema } from "effect"
import { type Backend, DgenServer, PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { vi } from "vitest"
import { ProcessRecordKeeper } from "../../../src/internal/store/processes/processRecord.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { MIN_HIT_STREAK } from "../../../src/internal/store/transaction/reads/speculation.ts"
import { serverKeys } from "../../server/support.ts"
import { between, bytes, clear, commit, outcome, point, put, withDriver, write } from "../../support/driver.ts"
import { itFrozen } from "../../support/frozenTime.ts"
import { extendHeader } from "../../system/format/additions.ts"
import { commitWrite, misspeculationTests, speculateAbsent, stored, withSpeculativeReads } from "../speculation.ts"
import { backends, freshSchema, holdPartitionLock, run, server, session, untilRows } from "./support.ts"

/** Repeats a call often enough that the next one reads speculatively. */
const warmUp = <E, R>(effect: (index: number) => Effect.Effect<unknown, E, R>) =>
  Effect.forEach(Array.from({ length: 4 * MIN_HIT_STREAK }), (_, index) => effect(index), { discard: true })

/** Adds a pending commit with SQL, because a layer that had run `transactWith` could apply it in the background. */
const setPending = (schema: string, key: string) =>
  run(`INSERT INTO ${schema}.pending_commits (partition, ids, keys, summary, writes)
    SELECT '', int8range(id, id, '[]'), '{}', '', ARRAY[('set', '${key}', '1', 0)::${schema}.mutation]
      FROM nextval('${schema}.version') id`)

describe("speculative reads on PostgreSQL", () => {
  misspeculationTests(itFrozen, Effect.suspend(() => backends(2)))

  for (const [key, expected] of [["a", "Conflict"], ["q1", "success"]] as const) {
    itFrozen(
      `a speculative commit that waits for the partition lock while key ${key} is written ends with ${expected}`,
      function*() {
        const schema = freshSchema()
        const [backendA, backendB] = yield* backends(2, schema)
        yield* write(backendA!, put("a", "1"))
        const releaseLock = yield* holdPartitionLock(schema)
        const waiting = (count: number) =>
          untilRows(`SELECT FROM this_database.locks WHERE NOT granted HAVING count(*) = ${count}`)
        yield* Effect.andThen(Effect.forkChild(write(backendB!, put(key, "2"))), waiting(1))
        const speculated = yield* Effect.forkChild(withSpeculativeReads(backendA!, commitWrite))
        yield* Effect.andThen(waiting(2), releaseLock)
        assert.strictEqual(yield* Fiber.join(speculated), expected)
      }
    )
  }

  // A commit that must wait for the lock checks its speculative reads before that wait, with another statement.
  for (const lock of ["free", "taken"]) {
    itFrozen(`a speculative commit sees hot keys, long keys and pending commits if the lock is ${lock}`, function*() {
      const schema = freshSchema()
      const backend = (yield* backends(1, schema))[0]!
      const speculate = withSpeculativeReads(backend, commitWrite)
      const result = lock === "free" ? speculate : Effect.scoped(Effect.gen(function*() {
        const releaseLock = yield* holdPartitionLock(schema)
        const speculated = yield* Effect.forkChild(speculate)
        yield* Effect.andThen(untilRows("SELECT FROM this_database.locks WHERE NOT granted"), releaseLock)
        return yield* Fiber.join(speculated)
      }))
      const resultAfter = (...mutations: Array<Backend.Mutation>) =>
        Effect.andThen(write(backend, ...mutations), result)
      const longKey = "q".repeat(3_000)
      yield* write(backend, put("a", "1"), put("q1", ""))
      yield* run(
        `SELECT ${schema}.make_hot(key, last_value) FROM ${schema}.data, ${schema}.version WHERE key IN ('a', 'q1');
        UPDATE ${schema}.conflict_log SET has_special_keys = true`
      )
      assert.strictEqual(yield* resultAfter(put("b", "")), "Conflict")
      assert.strictEqual(yield* resultAfter(clear("q1")), "success")
      assert.strictEqual(yield* resultAfter(put("a", "2")), "Conflict")
      assert.strictEqual(yield* resultAfter(clear("a")), "Conflict")
      assert.strictEqual(yield* resultAfter(put("a", "1"), put(longKey, "")), "Conflict")
      assert.strictEqual(yield* resultAfter(clear(longKey)), "success")
      yield* setPending(schema, "q2")
      assert.strictEqual(yield* result, "Conflict")
    })
  }

  itFrozen("a range that spans several partitions is not assumed", function*() {
    const backend = (yield* backends(1))[0]!
    yield* write(backend, put("a", "1"))
    const assume = (begin: string) =>
      withDriver(
        backend,
        (driver) => Effect.sync(() => driver.speculativeReads!.assume(between(begin, "r"), undefined))
      )
    assert.deepStrictEqual([yield* assume("q"), yield* assume("\x01")], [true, false])
  })

  itFrozen("neither a speculative read nor a real one overlooks a pending commit", function*() {
    const schema = freshSchema()
    const [backend] = yield* backends(1, schema)
    yield* write(backend!, put("a", "1"))
    yield* setPending(schema, "q1")
    assert.strictEqual(yield* withSpeculativeReads(backend!, commitWrite), "Conflict")
    yield* setPending(schema, "b")
    assert.strictEqual(yield* stored(backend!, "b"), "1")
  })

  itFrozen(
    "a group commit applies only the valid speculative commits, and no atomic addition of the others",
    function*() {
      const [backendA] = yield* backends(1)
      yield* write(backendA!, put("a", "1"))
      const add: Backend.Mutation = { op: "add", key: bytes("n"), operand: Uint8Array.of(1) }
      const take = withSpeculativeReads(
        backendA!,
        (driver) => outcome(commit(driver, [put("a", "2"), add], { reads: [point("a")] }))
      )
      const all = Effect.all([take, take, outcome(write(backendA!, add))], { concurrency: "unbounded" })
      assert.deepStrictEqual(yield* all, ["success", "Conflict", "success"])
      assert.deepStrictEqual(yield* all, ["Conflict", "Conflict", "success"])
      assert.strictEqual(yield* stored(backendA!, "n"), "\x03")
    }
  )
})

/** Builds two layers on one tenant, and returns a function for each that runs an effect in it. */
const twoLayers = Effect.gen(function*() {
  const schema = freshSchema()
  const layer = Layer.fresh(
    Layer.provide(Tenant.layer(["speculation"]), PostgresBackend.layer({ url: server.url, schema }))
  )
  return {
    schema,
    local: Effect.provideContext(yield* Layer.build(layer)),
    remote: Effect.provideContext(yield* Layer.build(layer))
  }
})

class Counter extends DgenServer.Service<Counter>()("Counter", {
  state: Schema.Struct({ n: Schema.Int }),
  messages: {
    Add: DgenServer.call({ payload: Schema.Int, success: Schema.Int }),
    /** Replies with the count, or misbehaves as the payload says if the count is below 100. */
    Check: DgenServer.call({ payload: Schema.String, success: Schema.Int, error: Schema.String }),
    Bump: DgenServer.cast({ payload: Schema.Int })
  }
}) {}

const counter = (seen: Array<number> = []) =>
  Counter.behaviour({
    init: Effect.succeed({ n: 0 }),
    handlers: {
      Add: (by, { n }) => DgenServer.reply(n + by, { n: n + by }),
      Bump: (by, { n }) => DgenServer.noReply({ n: n + by }),
      Check: Effect.fnUntraced(function*(mode, state) {
        seen.push(state.n)
        if (state.n >= 100 || mode === "replies") return DgenServer.reply(state.n, state)
        if (mode === "fails") return yield* Effect.fail("count too low")
        if (mode === "dies") return yield* Effect.die("count too low")
        if (mode === "interrupts itself") return yield* Effect.interrupt
        if (mode === "stops") return DgenServer.stop("count too low", state)
        if (mode === "writes too much") yield* Transaction.set(["large"], new Uint8Array(200_000))
        return DgenServer.reply(-1, { n: -1 })
      })
    }
  })

const LONG_TIMEOUT = { timeout: "60 seconds" } as const

describe("a call with speculative reads", () => {
  for (const mode of ["replies", "writes", "fails", "dies", "interrupts itself", "stops", "writes too much"]) {
    itFrozen(
      `a call whose handler ${mode} on a stale speculative state gets its reply from the current state`,
      function*() {
        const { local, remote } = yield* twoLayers
        const seen: Array<number> = []
        const localHandle = yield* local(Counter.start(counter(seen), { tuid: ["Counter"], deadLetterThreshold: 1 }))
        const remoteHandle = yield* remote(Counter.start(counter(), { tuid: ["Counter"] }))
        yield* warmUp(() => localHandle.call("Add", 0, LONG_TIMEOUT))
        yield* remoteHandle.call("Add", 100, LONG_TIMEOUT)
        assert.strictEqual(yield* localHandle.call("Check", mode, LONG_TIMEOUT), 100)
        assert.deepStrictEqual(seen, [0, 100])
        assert.strictEqual(yield* localHandle.call("Add", 1, LONG_TIMEOUT), 101)
      }
    )
  }

  itFrozen("a header with the fields of a later release is not assumed, so no handler runs a second time", function*() {
    const { local } = yield* twoLayers
    const seen: Array<number> = []
    const handle = yield* local(Counter.start(counter(seen), { tuid: ["Counter"] }))
    const { header } = yield* local(serverKeys(["Counter"]))
    yield* local(Tenant.transact(Effect.flatMap(
      CurrentAttempt,
      (tx) => Effect.map(tx.get(header), (stored) => tx.set(header, extendHeader(stored!)))
    )))
    const calls = yield* Effect.replicateEffect(handle.call("Check", "replies", LONG_TIMEOUT), 4 * MIN_HIT_STREAK)
    assert.deepStrictEqual(seen, calls)
  })

  itFrozen("a speculative call does not overtake an earlier cast, whether or not it is batched", function*() {
    const { local, remote } = yield* twoLayers
    const localHandle = yield* local(Counter.start(counter(), { tuid: ["Counter"] }))
    const call = localHandle.call("Add", 0, LONG_TIMEOUT)
    for (let round = 1; round <= 6; round++) {
      yield* warmUp(() => call)
      yield* (round % 2 === 0 ? local : remote)(Tenant.transact(Counter.castTx("Bump", 1)))
      const replies = yield* Effect.replicateEffect(call, round, { concurrency: "unbounded" })
      assert.deepStrictEqual(replies, Array.from({ length: round }, () => round))
    }
  })

  itFrozen("a speculative call is handled once when its session is terminated during the commit", function*() {
    const { local, schema } = yield* twoLayers
    const localHandle = yield* local(Counter.start(counter(), { tuid: ["Counter"] }))
    yield* warmUp(() => localHandle.call("Add", 0, LONG_TIMEOUT))
    const releaseLock = yield* holdPartitionLock(schema)
    const calling = yield* Effect.forkChild(localHandle.call("Add", 1, LONG_TIMEOUT))
    yield* untilRows("SELECT FROM this_database.locks WHERE NOT granted")
    yield* Effect.andThen(
      run("SELECT pg_terminate_backend(pid) FROM this_database.locks WHERE NOT granted"),
      releaseLock
    )
    assert.deepStrictEqual([yield* Fiber.join(calling), yield* localHandle.call("Add", 0, LONG_TIMEOUT)], [1, 1])
  })
})

describe("Tenant.transact with a speculative read", () => {
  /** The key "taken" exists, so a speculative read that assumes it is absent is wrong. */
  const withKey = Effect.tap(twoLayers, ({ local }) => local(Tenant.transact(Transaction.set(["taken"], bytes("1")))))

  itFrozen("a transaction is retried without speculation after a wrong speculative read", function*() {
    const { local } = yield* withKey
    const seen: Array<boolean> = []
    const body = Effect.tap(speculateAbsent(["taken"]), (isAbsent) => Effect.sync(() => seen.push(isAbsent)))
    assert.isFalse(yield* local(Tenant.transact(Effect.tap(body, () => Transaction.set(["out"], bytes(""))))))
    assert.deepStrictEqual(seen, [true, false])
  })

  const endings: Record<string, Effect.Effect<unknown, string>> = {
    "interrupts itself": Effect.interrupt,
    "fails and is interrupted": Effect.failCause(Cause.combine(Cause.fail("new"), Cause.interrupt()))
  }
  for (const [mode, end] of Object.entries(endings)) {
    itFrozen(`a transaction is retried when its body ${mode} because of a wrong speculative read`, function*() {
      const { local } = yield* withKey
      const body = Effect.tap(speculateAbsent(["taken"]), (isAbsent) => isAbsent ? end : Effect.void)
      assert.deepStrictEqual(yield* Effect.exit(local(Tenant.transact(body))), Exit.succeed(false))
    })
  }

  itFrozen("interrupting a transaction with a speculative read does not wait for the store", function*() {
    // The first write would start a sweep in the background, whose reads could also wait for the lock.
    yield* Effect.acquireRelease(
      Effect.sync(() => vi.spyOn(ProcessRecordKeeper.prototype, "sweepIfDue").mockImplementation(() => {})),
      (spy) => Effect.sync(() => spy.mockRestore())
    )
    const { local, schema } = yield* withKey
    yield* (yield* session)(`BEGIN; LOCK ${schema}.long_keys`)
    const speculated = yield* Deferred.make<void>()
    const body = Effect.all([speculateAbsent(["new"]), Deferred.succeed(speculated, undefined), Effect.never])
    const running = yield* Effect.forkChild(local(Tenant.transact(body)))
    yield* Effect.andThen(Deferred.await(speculated), Fiber.interrupt(running))
    assert.isEmpty(yield* run("SELECT FROM this_database.locks WHERE NOT granted"))
  })
})
