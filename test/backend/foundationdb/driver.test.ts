import { assert, describe, it } from "@effect/vitest"
import { Deferred, Effect, Exit, Fiber, Layer, Logger, Schedule, Scope } from "effect"
import { Backend, type BackendError, Tenant, Transaction } from "effect-dgen"
import { vi } from "vitest"
import { make } from "../../../src/internal/backend/foundationdb/layer.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { Ledger, ledger, ledgerActions } from "../../server/ledger.ts"
import { bytes, commit, get, outcome, point, put, range, withDriver, write } from "../../support/driver.ts"
import { idle } from "../../support/idle.ts"
import { seed } from "../../support/seed.ts"
import { type Fake, fakeLayer, fdbError, makeFake, settings } from "./fake.ts"

const withFake = <A, E>(use: (backend: Backend.Backend["Service"], fake: Fake) => Effect.Effect<A, E, Scope.Scope>) =>
  Effect.suspend(() => {
    const fake = makeFake()
    return Effect.scoped(
      Effect.flatMap(make(settings, () => Promise.resolve(fake.fdb)), (backend) => {
        fake.calls.length = 0
        return use(backend, fake)
      })
    )
  })

/** Returns a promise that resolves when the test calls `open`. */
const makeLatch = () => {
  let open: () => void = () => {}
  const promise = new Promise<void>((resolve) => {
    open = resolve
  })
  return { open, promise }
}

describe("the FoundationDB driver", () => {
  it.live("only twenty urgent transactions a second skip the throttling, and others do not reuse their versions", () =>
    withFake(Effect.fnUntraced(function*(backend, fake) {
      const now = yield* Effect.acquireRelease(
        Effect.sync(() => vi.spyOn(performance, "now").mockReturnValue(0)),
        (spy) => Effect.sync(() => spy.mockRestore())
      )
      const writeUrgently = withDriver(backend, (driver) => {
        driver.markUrgent?.()
        return commit(driver, [put("heartbeat", "")])
      })
      yield* Effect.replicateEffect(writeUrgently, 30)
      assert.strictEqual(fake.prioritized, 20)
      now.mockReturnValue(1_000)
      yield* writeUrgently
      yield* write(backend, put("ordinary", ""))
      assert.strictEqual(fake.prioritized, 21)
      assert.notInclude(fake.calls, "setReadVersion")
    })))

  it.live("a read that times out without a response fails with Unavailable, not with TransactionTooOld", () =>
    withFake((backend, fake) =>
      Effect.gen(function*() {
        const now = yield* Effect.acquireRelease(
          Effect.sync(() => vi.spyOn(performance, "now")),
          (spy) => Effect.sync(() => spy.mockRestore())
        )
        fake.onRead = () => {
          now.mockReturnValue(performance.now() + 10_000)
          return Promise.reject(fdbError(1031))
        }
        const reader = yield* backend.begin
        assert.strictEqual(yield* outcome(get(reader, "k")), "Unavailable")
        assert.strictEqual(yield* outcome(get(reader, "k")), "TransactionTooOld")
      })
    ))

  it.live("the driver adds read conflict ranges before the mutations, which would otherwise hide them", () =>
    withFake((backend, fake) =>
      Effect.gen(function*() {
        const reader = yield* backend.begin
        yield* get(reader, "k")
        yield* write(backend, put("k", "theirs"))
        fake.calls.length = 0
        assert.strictEqual(yield* outcome(commit(reader, [put("k", "mine")], { reads: [point("k")] })), "Conflict")
        assert.deepStrictEqual(fake.calls, ["readConflict", "set", "commit"])
      })
    ))

  it.live("the driver stops the client at process exit, unless too many operations are in flight", () =>
    Effect.gen(function*() {
      const fake = makeFake()
      const before = process.listeners("exit")
      let stops = 0
      const { open } = fake.fdb
      const fdb = {
        ...fake.fdb,
        open: (...args: Parameters<typeof open>) => {
          process.on("exit", () => void stops++)
          return open(...args)
        }
      }
      const backend = yield* make(settings, () => Promise.resolve(fdb))
      const added = process.listeners("exit").filter((listener) => !before.includes(listener))
      const exit = () => {
        for (const listener of added) listener(0)
        return stops
      }
      const reads = makeLatch()
      fake.onRead = (read) => reads.promise.then(read)
      const startReads = (count: number) =>
        Effect.forEach(
          Array.from({ length: count }),
          () => Effect.forkChild(withDriver(backend, (driver) => get(driver, "k")), { startImmediately: true })
        )
      const few = yield* startReads(7)
      assert.strictEqual(exit(), 1)
      const many = yield* startReads(1)
      assert.strictEqual(exit(), 1)
      reads.open()
      yield* Effect.forEach([...few, ...many], Fiber.join)
      assert.strictEqual(exit(), 2)
      const watches = Array.from({ length: 8 }, (_, i): Backend.WatchRequest => ({
        key: bytes(`w${i}`),
        fire: () => {},
        fail: () => {},
        onCancel: undefined
      }))
      yield* withDriver(backend, (driver) => commit(driver, [], { watches }))
      assert.strictEqual(exit(), 2)
      const opening = makeLatch()
      fake.onRead = (read) => opening.promise.then(read)
      for (const watch of watches) watch.onCancel?.()
      yield* idle
      assert.strictEqual(exit(), 3)
      const connects = yield* Effect.forEach(
        watches,
        () =>
          Effect.forkChild(Effect.scoped(make(settings, () => Promise.resolve(fake.fdb))), { startImmediately: true })
      )
      yield* idle
      assert.strictEqual(exit(), 3)
      opening.open()
      yield* Effect.forEach(connects, Fiber.join)
      assert.strictEqual(exit(), 4)
      for (const listener of added) process.off("exit", listener)
    }).pipe(Effect.scoped))

  it.live("committing a read-only transaction sends no request to the cluster", () =>
    withFake((backend, fake) =>
      withDriver(backend, (driver) =>
        Effect.gen(function*() {
          yield* get(driver, "k")
          yield* commit(driver, [], { reads: [point("k")] })
          assert.deepStrictEqual(fake.calls, ["get"])
        }))
    ))

  it.live("a range read fetches batches in either direction up to its limit", () =>
    withFake((backend, fake) =>
      Effect.gen(function*() {
        const keys = Array.from({ length: 10 }, (_, i) => `k${i}`)
        yield* write(backend, ...keys.map((key) => put(key, "v")))
        const read = (limit: number, reverse: boolean) =>
          withDriver(
            backend,
            (driver) => Effect.map(range(driver, "k", "l", limit, reverse), (rows) => rows.map(([k]) => k))
          )
        for (const part of [1, 3, 100]) {
          fake.rowsPerBatch = part
          assert.deepStrictEqual(yield* read(Infinity, false), keys)
          assert.deepStrictEqual(yield* read(Infinity, true), [...keys].reverse())
          assert.deepStrictEqual(yield* read(7, false), keys.slice(0, 7))
          assert.deepStrictEqual(yield* read(7, true), [...keys].reverse().slice(0, 7))
        }
      })
    ))

  describe("watches", () => {
    const recordingWatch = (events: Array<string>, key = "w"): Backend.WatchRequest => ({
      key: bytes(key),
      fire: () => void events.push("fired"),
      fail: (error) => void events.push(error.reason._tag),
      onCancel: undefined
    })

    it.live("a watch fires once when its key changes after its commit", () =>
      withFake((backend) =>
        Effect.gen(function*() {
          const events: Array<string> = []
          yield* withDriver(backend, (driver) => commit(driver, [], { watches: [recordingWatch(events)] }))
          yield* idle
          assert.deepStrictEqual(events, [])
          yield* write(backend, put("w", "1"))
          yield* write(backend, put("w", "2"))
          yield* idle
          assert.deepStrictEqual(events, ["fired"])
        })
      ))

    it.live("the watches of a failed commit are cancelled and neither fire nor fail", () =>
      withFake((backend, fake) =>
        Effect.gen(function*() {
          const events: Array<string> = []
          fake.onCommit = () => Promise.reject(fdbError(1020))
          const run = withDriver(
            backend,
            (driver) => commit(driver, [put("a", "1")], { watches: [recordingWatch(events)] })
          )
          assert.strictEqual(yield* outcome(run), "Conflict")
          yield* idle
          assert.deepStrictEqual(events, [])
          assert.include(fake.calls, "cancelWatch")
        })
      ))

    it.live("a watch whose key changes before its commit is acknowledged fires after the acknowledgement", () =>
      withFake((backend, fake) =>
        Effect.gen(function*() {
          const events: Array<string> = []
          const response = makeLatch()
          fake.onCommit = (run) => run().then(() => response.promise)
          const fiber = yield* Effect.forkChild(
            withDriver(backend, (driver) => commit(driver, [put("a", "1")], { watches: [recordingWatch(events)] })),
            { startImmediately: true }
          )
          yield* idle
          fake.onCommit = (run) => run()
          yield* write(backend, put("w", "1"))
          yield* idle
          assert.deepStrictEqual(events, [])
          response.open()
          yield* Fiber.join(fiber)
          assert.deepStrictEqual(events, ["fired"])
        })
      ))

    it.live("a cancelled watch is released in the FoundationDB client and does not fire", () =>
      withFake((backend, fake) =>
        Effect.gen(function*() {
          const events: Array<string> = []
          const watch = recordingWatch(events)
          yield* withDriver(backend, (driver) => commit(driver, [], { watches: [watch] }))
          watch.onCancel?.()
          assert.include(fake.calls, "cancelWatch")
          yield* write(backend, put("w", "1"))
          yield* idle
          assert.deepStrictEqual(events, [])
        })
      ))
  })

  describe("interruption and shutdown", () => {
    it.live("interrupting a transaction cancels it in the FoundationDB client", () =>
      withFake((backend, fake) =>
        Effect.gen(function*() {
          const reading = yield* Deferred.make<void>()
          fake.onRead = () => {
            Effect.runSync(Deferred.succeed(reading, undefined))
            return new Promise(() => {})
          }
          const fiber = yield* Effect.forkChild(withDriver(backend, (driver) => get(driver, "k")))
          yield* Deferred.await(reading)
          yield* Fiber.interrupt(fiber)
          assert.deepStrictEqual(fake.calls, ["get", "cancel"])
        })
      ))

    it.live("closing the scope fails reads and watches with Closed, waits for a commit, and then closes the connection", () =>
      Effect.gen(function*() {
        const fake = makeFake()
        const scope = yield* Scope.fork(yield* Effect.scope)
        const backend = yield* Effect.provideService(
          make(settings, () => Promise.resolve(fake.fdb)),
          Scope.Scope,
          scope
        )
        const events: Array<string> = []
        const watch: Backend.WatchRequest = {
          key: bytes("w"),
          fire: () => void events.push("fired"),
          fail: (error) => void events.push(error.reason._tag),
          onCancel: undefined
        }
        yield* withDriver(backend, (driver) => commit(driver, [], { watches: [watch] }))
        const response = makeLatch()
        fake.onCommit = (run) => response.promise.then(run)
        fake.onRead = () => new Promise(() => {})
        const writing = yield* Effect.forkChild(write(backend, put("a", "1")), { startImmediately: true })
        const reading = yield* Effect.forkChild(outcome(withDriver(backend, (driver) => get(driver, "a"))), {
          startImmediately: true
        })
        const closing = yield* Effect.forkChild(Scope.close(scope, Exit.void), { startImmediately: true })
        assert.strictEqual(yield* Fiber.join(reading), "Closed")
        assert.deepStrictEqual(events, ["Closed"])
        assert.strictEqual(fake.closed, 0)
        response.open()
        yield* Fiber.join(writing)
        yield* Fiber.join(closing)
        assert.strictEqual(fake.closed, 1)
        assert.strictEqual(yield* outcome(backend.begin), "Closed")
      }))
  })

  describe("a commit with an unknown result", () => {
    const add = Tenant.transact(Transaction.add(["n"], 1))
    const value = Effect.map(
      Tenant.transact(Transaction.get(["n"])),
      (found) => found === undefined ? 0 : Number(new DataView(found.buffer, found.byteOffset).getBigInt64(0, true))
    )
    /** Runs `test` with commits that follow `script`. If `readError` is given, every read fails with it. */
    const scripted = (
      script: ReadonlyArray<"lost" | "applied" | number>,
      test: (
        added: Effect.Effect<void, BackendError.BackendError>,
        value: Effect.Effect<number, unknown>
      ) => Effect.Effect<void, unknown>,
      readError?: Error
    ) =>
      Effect.suspend(() => {
        const fake = makeFake()
        return Effect.gen(function*() {
          const tenant = yield* CurrentTenant
          const provide = Effect.provideService(CurrentTenant, tenant)
          // This commit creates the commit marker.
          yield* Tenant.transact(Transaction.set(["other"], bytes("1")))
          const steps = [...script]
          const scriptedCommit: Fake["onCommit"] = (run) => {
            const step = steps.shift()
            if (readError !== undefined) fake.onRead = () => Promise.reject(readError)
            if (step === "applied") return run().then(() => Promise.reject(fdbError(1021)))
            if (step === "lost") return Promise.reject(fdbError(1021))
            return step === undefined ? run() : Promise.reject(fdbError(step))
          }
          fake.onCommit = scriptedCommit
          yield* test(provide(add), provide(value))
        }).pipe(
          Effect.provide(Tenant.layer(["unknown"]).pipe(Layer.provide(fakeLayer(fake))))
        )
      })

    for (const code of [1020, 1021]) {
      it.effect(`a tenant opens under a test clock when the commit of its directory ends with ${code}`, () =>
        withFake((backend, fake) =>
          Effect.gen(function*() {
            let failures = 3
            fake.onCommit = (run) => failures-- > 0 ? Promise.reject(fdbError(code)) : run()
            yield* Effect.provideService(Layer.build(Tenant.layer(["new"])), Backend.Backend, backend)
            assert.isBelow(failures, 0)
          })
        ))
    }

    it.live("a commit whose status cannot be determined fails with CommitUnknown", () =>
      scripted(["applied"], (added) =>
        Effect.gen(function*() {
          const error = yield* Effect.flip(added)
          assert.strictEqual(error.reason._tag, "CommitUnknown")
        }), fdbError(2004)))

    for (
      const script of [
        ["applied"],
        ["lost"],
        ["lost", "applied"],
        ["lost", "lost", "applied"],
        [1020, "applied"],
        ["lost", 1009, 1037, "applied"],
        [1039],
        [1031, "applied"]
      ] as const
    ) {
      it.live(`a transaction is applied once when its commit attempts end with ${script.join(", ")}`, () =>
        scripted(script, (added, found) =>
          Effect.gen(function*() {
            yield* added
            assert.strictEqual(yield* found, 1)
          })))
    }

    for (const commitStatus of ["applied", "lost"] as const) {
      it.live(`an inline call whose commit result is unknown (${commitStatus}) is handled once and is not also enqueued`, () =>
        Effect.gen(function*() {
          const fake = makeFake()
          yield* Effect.gen(function*() {
            const server = yield* Ledger.start(ledger(), { tuid: ["Ledger"] }).pipe(Effect.provide(ledgerActions()))
            assert.strictEqual(yield* server.call("Append", { item: "a" }), 1)
            let left = 1
            fake.onCommit = (run) =>
              left-- === 1
                ? (commitStatus === "applied" ? run() : Promise.resolve()).then(() => Promise.reject(fdbError(1021)))
                : run()
            assert.strictEqual(yield* server.call("Append", { item: "b" }), 2)
            assert.deepStrictEqual(yield* server.call("Items"), ["a", "b"])
            assert.strictEqual(yield* server.queueLength, 0)
          }).pipe(Effect.scoped, Effect.provide(Tenant.layer(["inline"]).pipe(Layer.provide(fakeLayer(fake)))))
        }))
    }

    it.live(
      `no message is lost or duplicated under random unknown commit results, conflicts and other faults (seed ${seed})`,
      () =>
        Effect.gen(function*() {
          let at = seed
          const random = (below: number) => {
            at = (Math.imul(at, 1_103_515_245) + 12_345) & 0x7fffffff
            return (at >> 8) % below
          }
          const fake = makeFake()
          const faults = [1020, 1021, 1009, 1031, 1037, 1039]
          yield* Effect.gen(function*() {
            const server = yield* Ledger.start(ledger(), { tuid: ["Ledger"], restart: Schedule.forever }).pipe(
              Effect.provide(ledgerActions())
            )
            fake.onRead = (run) => random(20) === 0 ? Promise.reject(fdbError([1007, 1009, 1037][random(3)]!)) : run()
            fake.onCommit = (run) => {
              if (random(4) > 0) return run()
              const code = faults[random(faults.length)]!
              const isApplied = [1021, 1031, 1039].includes(code) && random(2) === 0
              return (isApplied ? run() : Promise.resolve()).then(() => Promise.reject(fdbError(code)))
            }
            const items = Array.from({ length: 120 }, (_, i) => `item ${i}`)
            yield* Effect.forEach(items, (item, i) =>
              i % 3 === 0
                ? server.cast("Record", { item })
                : server.call("Append", { item }, { timeout: "60 seconds" }), { concurrency: 8, discard: true })
            const recorded = yield* server.call("Items", undefined, { timeout: "60 seconds" })
            assert.deepStrictEqual([...recorded].sort(), [...items].sort())
          }).pipe(Effect.scoped, Effect.provide(Tenant.layer(["random"]).pipe(Layer.provide(fakeLayer(fake)))))
        }).pipe(Effect.provide(Logger.layer([]))),
      120_000
    )
  })
})
