/** Tests running processes whose store is restored from a backup. `rewind.ts` has the randomized workload. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Layer, Logger, Option, Schedule, Schema, type Scope } from "effect"
import { Admin, Backend, DgenServer, Jobs, Tenant, Transaction } from "effect-dgen"
import { vi } from "vitest"
import { StateEntry } from "../../../src/internal/server/core/instance/stateCache.ts"
import { manifestKey } from "../../../src/internal/server/storage/manifest/manifest.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { run, type World } from "../../../src/testing/Simulation.ts"
import { makeApplication } from "../../store/tenant/everyWork.ts"
import { cronLayer, Hosted, hostLayer, readCounts, serve, start, Started, tenant, Tick, Work } from "./rewind.ts"

type Program = Effect.Effect<void, unknown, Backend.Backend | Scope.Scope>

/** Defines a test that runs as a simulated process without faults. */
const test = (title: string, program: (world: World) => Program) =>
  it.live(
    title,
    () =>
      run(
        { seed: 1 },
        (world) => Effect.flatMap(world.spawn("test", program(world)), ({ exit }) => Effect.flatten(exit))
      )
        .pipe(Effect.provide(Logger.layer([])))
  )

const tenantTest = (
  title: string,
  program: (world: World) => Effect.Effect<void, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>
) => test(title, (world) => Effect.provide(Effect.scoped(program(world)), tenant))

const open = (name: string) =>
  Effect.map(
    Layer.build(Tenant.layer([name])),
    (context) => <A, E>(effect: Effect.Effect<A, E, Tenant.Tenant>) => Effect.provideContext(effect, context)
  )
const write = (value: number) => Tenant.transact(Transaction.set(["k"], Uint8Array.of(value)))
const read = Effect.map(Tenant.transact(Transaction.get(["k"])), (bytes) => bytes?.[0])

const inOtherProcess = <A, E>(world: World, name: string, effect: Effect.Effect<A, E, Tenant.Tenant>) =>
  Effect.flatMap(world.spawn(name, Effect.provide(effect, Tenant.layer([name]))), ({ exit }) => Effect.flatten(exit))

describe("tenants after a restore", () => {
  test("a tenant whose creation was lost keeps working, and shares no keys with a new tenant", (world) =>
    Effect.gen(function*() {
      const restore = yield* world.backup
      const inAcme = yield* open("acme")
      yield* inAcme(write(1))
      yield* restore
      yield* inOtherProcess(world, "globex", write(2))
      assert.isUndefined(yield* inAcme(read))
      yield* inAcme(write(3))
      assert.strictEqual(yield* inOtherProcess(world, "globex", read), 2)
      assert.deepStrictEqual(yield* (yield* Backend.Backend).directory.list!([]), ["acme", "globex"])
      assert.strictEqual(yield* inOtherProcess(world, "acme", read), 3)
    }))

  test("a layer stops with Closed if its tenant was removed or replaced, and does not create it again", (world) =>
    Effect.gen(function*() {
      const { directory } = yield* Backend.Backend
      const inRemoved = yield* open("acme")
      yield* inRemoved(write(1))
      const restoreFirst = yield* world.backup
      yield* Tenant.remove(["acme"])
      yield* Effect.flatten(world.backup)
      assert.strictEqual((yield* Effect.flip(inRemoved(write(2)))).reason._tag, "Closed")
      assert.isFalse(yield* directory.exists!(["acme"]))

      const inReplaced = yield* open("acme")
      const client = yield* inReplaced(Hosted.client({ tuid: [1] }))
      const call = yield* Effect.forkChild(Effect.flip(client.call("Count", { timeout: "1 hour" })))
      yield* Effect.delay(restoreFirst, "1 second")
      assert.strictEqual((yield* Fiber.join(call))._tag, "ServerStopped")
      assert.include(
        (yield* Effect.flip(inReplaced(read))).message,
        `Closed: the store has changed, and the tenant ["acme"]`
      )
      assert.strictEqual(yield* inOtherProcess(world, "acme", read), 1)
    }))

  tenantTest(
    "a transaction that is retried after its commit marker was lost commits once",
    (world) =>
      Effect.gen(function*() {
        const restore = yield* world.backup
        let attempts = 0
        const restoreOnce = Effect.suspend(() => attempts++ === 0 ? restore : Effect.void)
        yield* Tenant.transact(Effect.andThen(restoreOnce, Transaction.add(["k"], 1)))
        assert.strictEqual(yield* read, 1)
      })
  )
})

describe("servers after a restore", () => {
  for (const tag of ["Crash", "CrashLocked"] as const) {
    tenantTest(
      `a restart delay ends if a restore loses the record of its failure (${tag})`,
      (world) =>
        Effect.gen(function*() {
          class Fragile extends DgenServer.Service<Fragile>()("Fragile", {
            hosted: true,
            state: Schema.Int,
            messages: { Crash: DgenServer.cast(), CrashLocked: DgenServer.cast({ locks: true }) }
          }) {}
          const behaviour = Fragile.behaviour({
            init: Effect.succeed(0),
            handlers: { Crash: () => Effect.die("broken"), CrashLocked: (_, n) => DgenServer.lock(n) }
          })
          const host = Fragile.layerHost(behaviour, {
            restart: Schedule.spaced("1 day"),
            deadLetterThreshold: 9,
            lockTimeout: "1 minute"
          })
          yield* (yield* Fragile.client({ tuid: [1] })).castAll([[tag]])
          const restoreQueued = yield* world.backup
          const locked = Fragile.layerLocked({ CrashLocked: () => Effect.delay(Effect.die("broken"), 200) })
          yield* Layer.build(Layer.provide(host, locked))
          const restoreLocked = yield* Effect.delay(world.backup, 100)
          yield* Effect.delay(tag === "Crash" ? restoreQueued : restoreLocked, "1 second")
          const { attempts } = yield* Effect.delay(Tenant.transact(Admin.servers.get("Fragile", [1])), "1 second")
          assert.isAbove(attempts, 0)
        })
    )
  }

  tenantTest(
    "a host handles the messages and timers that a restore brings back, without waiting for a scan",
    (world) =>
      Effect.gen(function*() {
        const client = yield* Hosted.client({ tuid: [1] })
        yield* client.cast("Record", "cast")
        yield* (yield* Hosted.client({ tuid: [2] })).castLater("Record", "timer", { delay: "1 second" })
        const restore = yield* world.backup
        yield* world.spawn("host", serve)
        yield* Effect.delay(restore, "3 seconds")
        assert.deepStrictEqual([...yield* Effect.delay(readCounts("done"), "1 second")], [["cast", 1], ["timer", 1]])
        assert.strictEqual(yield* client.call("Count"), 1)
      })
  )

  tenantTest(
    "a started server and the manifests are created again if a restore has lost them",
    (world) =>
      Effect.gen(function*() {
        const restore = yield* world.backup
        const server = yield* start
        yield* Layer.build(hostLayer)
        yield* server.cast("Record", "lost")
        yield* Effect.delay(restore, "1 second")
        yield* (yield* Started.client({ tuid: [0] })).cast("Record", "new")
        assert.strictEqual(yield* server.call("Count"), 1)
        for (const name of ["Hosted", "Started"]) {
          assert.isDefined(
            yield* Tenant.transact(Effect.flatMap(CurrentAttempt, (tx) => tx.get(manifestKey(tx.prefix, name))))
          )
        }
      })
  )

  tenantTest(
    "an init can use callTx in a recovery, and leaves no state in a cache without an owner",
    (world) =>
      Effect.gen(function*() {
        class Member extends DgenServer.Service<Member>()("Member", { state: Schema.Int, messages: {} }) {}
        const book = makeApplication(() => {}).desk.callTx("Book", "callTx", { tuid: ["desk"] })
        yield* Tenant.transact(book)
        const restore = yield* world.backup
        const member = yield* Member.start(Member.behaviour({ init: Effect.orDie(book), handlers: {} }), { tuid: [1] })
        const opened = vi.spyOn(StateEntry.prototype, "open")
        yield* Effect.addFinalizer(() => Effect.sync(() => opened.mockRestore()))
        yield* Effect.delay(restore, "1 second")
        assert.strictEqual(yield* member.state, 1)
        assert.strictEqual(opened.mock.calls.length, 0)
        assert.strictEqual(yield* Tenant.transact(book), 2)
      })
  )

  tenantTest(
    "a lock whose release was lost is broken at once, and a lock that is still in use is not",
    (world) =>
      Effect.gen(function*() {
        class Locker extends DgenServer.Service<Locker>()("Locker", {
          state: Schema.Int,
          messages: { Lock: DgenServer.cast({ locks: true }) }
        }) {}
        let runs = 0
        const locked = Locker.layerLocked({
          Lock: (_, count) => Effect.as(Effect.sleep(++runs * 10_000), DgenServer.noReply(count + 1))
        })
        const behaviour = Locker.behaviour({
          init: Effect.succeed(0),
          handlers: { Lock: (_, n) => DgenServer.lock(n) }
        })
        const start = Effect.provide(Locker.start(behaviour, { tuid: [1] }), locked)
        const server = yield* Effect.andThen(start, start)
        yield* server.cast("Lock")
        const restoreLock = yield* Effect.delay(world.backup, "1 second")
        yield* restoreLock
        assert.deepStrictEqual([yield* Effect.delay(server.state, "10 seconds"), runs], [1, 1])
        yield* restoreLock
        assert.deepStrictEqual([yield* Effect.delay(server.state, "21 seconds"), runs], [1, 2])
      })
  )
})

describe("jobs after a restore", () => {
  tenantTest(
    "a job runs again if the commit in which its handler finished it is lost",
    (world) =>
      Effect.gen(function*() {
        let runs = 0
        yield* Layer.build(Work.layerWorker(Effect.fnUntraced(function*(job) {
          const restore = yield* world.backup
          yield* Tenant.transact(Effect.andThen(Work.finish(job), Transaction.add(["k"], 1)))
          if (++runs === 1) yield* restore
        })))
        yield* Tenant.transact(Work.add("a", "a"))
        assert.deepStrictEqual([yield* Effect.delay(read, "1 second"), runs], [1, 2])
      })
  )

  tenantTest(
    "a worker runs a job that a restore brings back although its watch key has the same value",
    (world) =>
      Effect.gen(function*() {
        const runs: Array<string> = []
        yield* Tenant.transact(Work.add("a", "a"))
        const restore = yield* world.backup
        yield* Layer.build(Work.layerWorker(({ data }) => Effect.sync(() => void runs.push(data))))
        yield* Effect.delay(restore, "1 second")
        yield* Effect.sleep("1 second")
        assert.deepStrictEqual(runs, ["a", "a"])
      })
  )

  tenantTest(
    "a restore that brings an old heartbeat back does not expire a live worker's lease",
    (world) =>
      Effect.gen(function*() {
        const Slow = Jobs.make("slow", { data: Schema.Int, leaseTimeout: "6 seconds" })
        const attempts: Array<number> = []
        yield* Layer.build(
          Slow.layerWorker(({ attempt }) =>
            Effect.andThen(Effect.sync(() => attempts.push(attempt)), Effect.sleep("1 minute"))
          )
        )
        yield* Tenant.transact(Slow.add("a", 0))
        const restore = yield* Effect.delay(world.backup, "1 second")
        yield* Effect.repeat(Effect.delay(restore, "1700 millis"), { times: 20 })
        assert.deepStrictEqual(attempts, [1])
      })
  )

  tenantTest(
    "a subscriber sees a change that repeats a lost revision, and no change that did not happen",
    (world) =>
      Effect.gen(function*() {
        yield* Tenant.transact(Work.add("a", "added"))
        const job = Option.getOrThrow(yield* Work.accept())
        const subscription = yield* Work.subscribe("a")
        const next = Effect.map(
          Jobs.wait(subscription, { timeout: "200 millis" }),
          (change) => Option.getOrUndefined(change)?.data
        )
        const restoreRunning = yield* world.backup
        yield* Tenant.transact(Work.update(job, "kept"))
        const restoreKept = yield* world.backup
        assert.strictEqual(yield* next, "kept")
        yield* restoreRunning
        yield* Tenant.transact(Work.update(job, "lost"))
        yield* Effect.sleep("100 millis")
        assert.strictEqual(yield* next, "lost")
        yield* restoreKept
        assert.strictEqual(yield* next, "kept")
        yield* restoreKept
        assert.isUndefined(yield* next)
      })
  )

  tenantTest(
    "a schedule whose row was lost continues, and a removed schedule stays removed",
    (world) =>
      Effect.gen(function*() {
        const pendingLater = Effect.delay(
          Effect.map(Tenant.transact(Tick.counts), ({ pending }) => pending),
          "25 seconds"
        )
        const restore = yield* world.backup
        yield* Layer.build(cronLayer)
        yield* Effect.delay(restore, "1 second")
        const pending = yield* pendingLater
        assert.isAtLeast(pending, 2)
        yield* Tenant.transact(Admin.schedules.remove("tick", "tick"))
        yield* Effect.delay(Effect.flatten(world.backup), "1 second")
        assert.strictEqual(yield* pendingLater, pending)
      })
  )
})
