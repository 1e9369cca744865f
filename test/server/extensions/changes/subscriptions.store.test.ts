/** Tests `changes`: what it emits, what it costs, and how it survives failures. */
import { assert, describe } from "@effect/vitest"
import { type Context, Deferred, Effect, Exit, Fiber, Latch, Layer, Queue, Schema, Scope, Stream } from "effect"
import { Admin, Backend, BackendError, DgenServer, StateCodec, Tenant, Tuple } from "effect-dgen"
import { idle } from "../../../support/idle.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { byTier } from "../../../support/tier.ts"
import { untilTrue } from "../../../support/until.ts"
import { atOnce } from "../../../support/within.ts"
import { startConsumer } from "../../startConsumer.ts"
import {
  conflict,
  defectOf,
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  serverKeys
} from "../../support.ts"

const State = Schema.Struct({ count: Schema.Int })

const messages = {
  Add: DgenServer.call({ success: Schema.Int, transactional: true }),
  AddLater: DgenServer.cast(),
  AddLocked: DgenServer.call({ locks: true }),
  Terminate: DgenServer.call()
}

class Hosted extends DgenServer.Service<Hosted>()("Hosted", { hosted: true, state: State, messages }) {}

class Started extends DgenServer.Service<Started>()("Started", {
  state: State,
  messages: { Add: DgenServer.call({ success: Schema.Int }), Subscribe: DgenServer.call() }
}) {}

const Add = (_: unknown, { count }: typeof State.Type) => DgenServer.reply(count + 1, { count: count + 1 })

const behaviour = Hosted.behaviour({
  init: Effect.succeed({ count: 0 }),
  handlers: {
    Add,
    AddLater: (_, { count }) => DgenServer.noReply({ count: count + 1 }),
    AddLocked: (_, state) => DgenServer.lock(state),
    Terminate: () => DgenServer.reply(undefined, DgenServer.terminate)
  }
})

const startHost = (whileLocked: Effect.Effect<void> = Effect.void) =>
  Layer.build(Layer.provide(
    Hosted.layerHost(behaviour, { lockTimeout: "1 hour" }),
    Hosted.layerLocked({
      AddLocked: (_, { count }) => Effect.as(whileLocked, DgenServer.reply(undefined, { count: count + 1 }))
    })
  ))

const start = (options: { readonly reset?: boolean } = {}, inHandler: Effect.Effect<unknown> = Effect.void) =>
  Started.start(
    Started.behaviour({
      init: Effect.succeed({ count: 0 }),
      handlers: { Add, Subscribe: (_, state) => Effect.as(inHandler, DgenServer.reply(undefined, state)) }
    }),
    { tuid: ["Started"], ...options }
  )

const client = (n = 0) => Hosted.client({ tuid: [n] })

/** Adds one without a host. */
const add = (n = 0) => Tenant.transact(behaviour.callTx("Add", undefined, { tuid: [n] }))

/** Subscribes without a limit on the buffer. The returned effect takes the next count. */
const follow = <E>({ changes }: { readonly changes: Stream.Stream<typeof State.Type | undefined, E> }) =>
  Effect.map(Stream.toQueue(Stream.map(changes, (state) => state?.count), { capacity: "unbounded" }), Queue.take)

const followIn = (tenant: Context.Context<Tenant.Tenant>, n = 0) => Effect.flatMap(inTenant(tenant)(client(n)), follow)

const expectNext = <E>(next: Effect.Effect<number | undefined, E>, count: number | undefined) =>
  Effect.map(next, (actual) => assert.strictEqual(actual, count))

const unavailable = new BackendError.BackendError({ reason: new BackendError.Unavailable({ message: "injected" }) })
const corrupt = new BackendError.BackendError({ reason: new BackendError.Corrupt({ message: "injected" }) })

/** Builds a tenant layer that counts its use of the store and can be made to fail. */
const observedTenant = Effect.fnUntraced(function*(overrides: Partial<Backend.Backend["Service"]> = {}) {
  const backend = yield* Backend.Backend
  const counts = { transactions: 0, reads: 0, writes: 0, watches: 0 }
  const faults = {
    isDown: false,
    corruptPrefix: Uint8Array.of(0xff) as Uint8Array,
    watches: "work" as "work" | "fail" | "are lost"
  }
  const armed = new Set<Backend.WatchRequest>()
  const read = <A>(operation: () => Effect.Effect<A, BackendError.BackendError>) =>
    faults.isDown ? Effect.fail(unavailable) : (counts.reads++, operation())
  const track = (watch: Backend.WatchRequest) => {
    const { onCancel } = watch
    armed.add(watch)
    watch.onCancel = () => (armed.delete(watch), onCancel?.())
  }
  const begin = Effect.map(backend.begin, (driver): Backend.DriverTransaction => (counts.transactions++, {
    readVersion: driver.readVersion,
    get: (key) => read(() => driver.get(key)),
    getRange: (...args) =>
      read(() =>
        faults.corruptPrefix.every((byte, i) => args[0][i] === byte) ? Effect.fail(corrupt) : driver.getRange(...args)
      ),
    commit: (request, onPreCommit) => {
      const { mutations, watches } = request
      counts.writes += mutations.length
      counts.watches += watches.length
      if (faults.watches === "work") {
        return Effect.tap(driver.commit(request, onPreCommit), () => Effect.sync(() => watches.forEach(track)))
      }
      if (faults.watches === "fail") watches.forEach((watch) => watch.fail(unavailable))
      return driver.commit({ mutations, readConflicts: [], writeConflicts: [], watches: [] }, onPreCommit)
    },
    close: () => driver.close()
  }))
  const layer = Layer.succeed(Backend.Backend, { ...backend, begin, ...overrides })
  const tenant = yield* Layer.build(Layer.provide(Tenant.layer((yield* Tenant.Tenant).path), layer))
  /** Returns the use of the store during `effect`. */
  const measure = Effect.fnUntraced(function*<E, R>(effect: Effect.Effect<unknown, E, R>) {
    yield* idle
    Object.assign(counts, { transactions: 0, reads: 0, writes: 0, watches: 0 })
    yield* Effect.andThen(effect, idle)
    return { ...counts }
  })
  return { tenant, faults, armed, measure }
})

/** Subscribes to servers, and returns the latest count of each subscription once all have emitted. */
const followMany = Effect.fnUntraced(function*(tenant: Context.Context<Tenant.Tenant>, servers: ReadonlyArray<number>) {
  const counts = new Map<number, number | undefined>()
  for (const [index, n] of servers.entries()) {
    const { changes } = yield* inTenant(tenant)(client(n))
    yield* Effect.forkScoped(Stream.runForEach(changes, (state) => Effect.sync(() => counts.set(index, state?.count))))
  }
  yield* untilTrue(() => counts.size === servers.length)
  return counts
})

const range = (length: number) => Array.from({ length }, (_, n) => n)

storeSuite((name, backend) => {
  const test = makeTests(backend, "live")

  describe(`${name}: changes`, () => {
    test(
      "changes emits the current state, and the state after every kind of commit to a hosted server",
      Effect.gen(function*() {
        const next = yield* followIn(yield* otherTenantLayer)
        yield* expectNext(next, undefined)
        const server = yield* Effect.provideContext(Hosted.hosted({ tuid: [0] }), yield* startHost())
        const steps: ReadonlyArray<[Effect.Effect<unknown, unknown, Tenant.Tenant>, number | undefined]> = [
          [server.call("Add"), 1],
          [server.cast("AddLater"), 2],
          [server.priorityCall("Add"), 3],
          [server.call("AddLocked"), 4],
          [add(), 5],
          [server.call("Terminate"), undefined],
          [server.call("Add"), 1],
          [server.kill, undefined],
          [server.call("Add"), 1],
          [Admin.servers.kill("Hosted", [0]), undefined],
          [add(), 1],
          [
            Tenant.remove((yield* Tenant.Tenant).path).pipe(
              Effect.provideService(Backend.Backend, yield* Backend.Backend)
            ),
            undefined
          ]
        ]
        for (const [step, count] of steps) yield* Effect.andThen(step, expectNext(next, count))
      })
    )

    test(
      "changes follows a started server through its start, a reset and a kill, on a client and on its handle",
      Effect.gen(function*() {
        const ofClient = yield* follow(yield* Started.client())
        yield* expectNext(ofClient, undefined)
        const handle = yield* start()
        const ofHandle = yield* follow(handle)
        const expectBoth = (count: number | undefined) =>
          Effect.andThen(expectNext(ofClient, count), expectNext(ofHandle, count))
        yield* expectBoth(0)
        yield* Effect.andThen(handle.call("Add"), expectBoth(1))
        yield* Effect.andThen(start({ reset: true }), expectBoth(0))
        yield* Effect.andThen(handle.kill, expectBoth(undefined))
      })
    )

    test(
      "changes emits undefined after a kill that keeps conflicting and falls back to a blind deletion",
      Effect.gen(function*() {
        const next = yield* Effect.andThen(add(), followIn(yield* otherTenantLayer))
        yield* expectNext(next, 1)
        let commits = 0
        const finish = yield* Latch.make()
        const { prefix } = yield* serverKeys([0], "Hosted")
        const killer = yield* interceptedTenant({
          before: ({ mutations }) => {
            if (!mutations.some((m) => m.op === "clearRange" && Tuple.equalsBytes(m.begin, prefix))) return Effect.void
            return ++commits <= 16 ? Effect.fail(conflict) : commits === 17 ? Effect.void : finish.await
          }
        })
        const kill = yield* Effect.forkChild(Effect.flatMap(inTenant(killer)(client()), ({ kill }) => kill))
        yield* expectNext(next, undefined)
        yield* Effect.andThen(finish.open, Fiber.join(kill))
        assert.strictEqual(commits, 18)
      })
    )

    test(
      "changes follows a state through its migration",
      Effect.gen(function*() {
        const state = DgenServer.versions(State).to(Schema.String, ({ count }) => `${count}`)
        const Append = DgenServer.call({ transactional: true })
        class Newer extends DgenServer.Service<Newer>()("Hosted", { hosted: true, state, messages: { Append } }) {}
        const newer = Newer.behaviour({
          init: Effect.succeed(""),
          handlers: { Append: (_, text) => DgenServer.reply(undefined, `${text}!`) }
        })
        const pull = yield* Effect.andThen(add(), Stream.toPull((yield* Newer.client({ tuid: [0] })).changes))
        assert.deepStrictEqual(yield* pull, ["1"])
        yield* add()
        assert.deepStrictEqual(yield* pull, ["2"])
        yield* Tenant.transact(newer.callTx("Append", undefined, { tuid: [0] }))
        assert.deepStrictEqual(yield* pull, ["2!"])
      })
    )

    test(
      "a lock neither delays a subscriber nor makes it emit",
      Effect.gen(function*() {
        const [isLocked, release] = [yield* Latch.make(), yield* Latch.make()]
        yield* startHost(Effect.andThen(isLocked.open, release.await))
        const server = yield* client()
        const early = yield* Effect.andThen(add(), follow(server))
        yield* expectNext(early, 1)
        yield* Effect.forkScoped(server.call("AddLocked", { timeout: "1 hour" }))
        yield* Effect.andThen(isLocked.await, idle)
        yield* atOnce(Effect.flatMap(follow(server), (late) => expectNext(late, 1)))
        yield* Effect.andThen(release.open, expectNext(early, 2))
      })
    )

    test(
      "a subscriber never goes backwards and always reaches the latest state, while a stalled one holds only that state",
      Effect.gen(function*() {
        yield* Effect.andThen(startHost(), add())
        const server = yield* inTenant(yield* otherTenantLayer)(client())
        const stalled = yield* Stream.toPull(server.changes)
        assert.deepStrictEqual(yield* stalled, [{ count: 1 }])
        const seen = yield* Effect.forkChild(
          Stream.runCollect(Stream.takeUntil(server.changes, (state) => state!.count === 101))
        )
        const writer = yield* client()
        yield* Effect.replicateEffect(writer.call("Add"), 100, { concurrency: 4 })
        const counts = (yield* Fiber.join(seen)).map((state) => state!.count)
        assert.deepStrictEqual(counts, [...new Set(counts)].sort((a, b) => a - b))
        assert.deepStrictEqual(yield* stalled, [{ count: 101 }])
      })
    )

    test(
      "a new subscriber starts from the latest commit, even if the subscribers in its process have not heard of it",
      Effect.gen(function*() {
        const { faults, tenant } = yield* observedTenant()
        faults.watches = "are lost"
        yield* add()
        yield* expectNext(yield* followIn(tenant), 1)
        yield* Effect.andThen(idle, add())
        yield* expectNext(yield* followIn(tenant), 2)
      })
    )

    test(
      "changes does not emit a state whose commit fails",
      Effect.gen(function*() {
        const next = yield* Effect.andThen(add(), Effect.flatMap(client(), follow))
        yield* expectNext(next, 1)
        const addTwice = Effect.replicateEffect(behaviour.callTx("Add", undefined, { tuid: [0] }), 2)
        yield* Effect.flip(Tenant.transact(Effect.andThen(addTwice, Effect.fail("undone"))))
        yield* Effect.andThen(Effect.andThen(idle, add()), expectNext(next, 2))
      })
    )

    test(
      "changes resumes after an outage of the store that outlasts the retries of a transaction",
      Effect.gen(function*() {
        const { faults, tenant } = yield* observedTenant()
        const early = yield* followIn(tenant)
        yield* expectNext(early, undefined)
        faults.isDown = true
        const late = yield* Effect.andThen(add(), followIn(tenant))
        yield* Effect.sleep("40 seconds")
        faults.isDown = false
        yield* Effect.andThen(expectNext(early, 1), expectNext(late, 1))
        yield* Effect.andThen(add(), expectNext(early, 2))
      })
    )

    for (const fault of ["fail", "are lost"] as const) {
      test(
        `changes falls back to polling when watches ${fault}`,
        Effect.gen(function*() {
          const { faults, tenant } = yield* observedTenant()
          faults.watches = fault
          const next = yield* followIn(tenant)
          yield* Effect.andThen(expectNext(next, undefined), idle)
          yield* Effect.andThen(add(), expectNext(next, 1))
        })
      )
    }

    test(
      "a state of a newer version fails the subscribers of that server with StateError, and no others",
      Effect.gen(function*() {
        const state = DgenServer.versions(State).to(Schema.String, ({ count }) => `${count}`)
        class Newer extends DgenServer.Service<Newer>()("Started", { state, messages: {} }) {}
        yield* Effect.scoped(start())
        const [old, other] = [yield* follow(yield* Started.client()), yield* follow(yield* client())]
        yield* Effect.andThen(expectNext(old, 0), expectNext(other, undefined))
        // Both definitions have the same name, and each decodes the state in its own way.
        const newer = yield* Stream.toPull((yield* Newer.client()).changes)
        assert.deepStrictEqual(yield* newer, ["0"])
        const upgrade = startConsumer(Newer, Newer.behaviour({ init: Effect.succeed("new"), handlers: {} }), {
          tuid: ["Started"],
          reset: true
        })
        yield* inTenant(yield* otherTenantLayer)(upgrade)
        const error = yield* Effect.flip(old)
        assert.strictEqual(error._tag, "StateError")
        assert.match(String(error), /Started \["Started"\].*has version 2, and this process knows only/)
        assert.deepStrictEqual(yield* newer, ["new"])
        yield* Effect.andThen(add(), expectNext(other, 1))
      })
    )

    test(
      "a permanent failure to read one server fails only its own subscribers",
      Effect.gen(function*() {
        const { faults, tenant } = yield* observedTenant()
        const options = { hosted: true, state: StateCodec.assigns(State), messages: { Add: messages.Add } } as const
        class Split extends DgenServer.Service<Split>()("Hosted", options) {}
        const split = Split.behaviour({ init: Effect.succeed({ count: 0 }), handlers: { Add } })
        yield* Effect.andThen(Tenant.transact(split.callTx("Add", undefined, { tuid: [0] })), add(1))
        faults.corruptPrefix = (yield* serverKeys([0], "Hosted")).state
        const [damaged, next] = [yield* followIn(tenant, 0), yield* followIn(tenant, 1)]
        assert.strictEqual(yield* Effect.flip(damaged), corrupt)
        yield* expectNext(next, 1)
        yield* Effect.andThen(add(1), expectNext(next, 2))
      })
    )

    test(
      "changes fails with Closed when its tenant layer has closed",
      Effect.gen(function*() {
        const scope = yield* Scope.make()
        const tenant = yield* Scope.provide(otherTenantLayer, scope)
        const early = yield* followIn(tenant)
        yield* Effect.andThen(expectNext(early, undefined), Scope.close(scope, Exit.void))
        for (const next of [early, yield* followIn(tenant)]) {
          assert.deepNestedInclude(yield* Effect.flip(next), { "reason._tag": "Closed" })
        }
      })
    )

    test(
      "subscribing inside a handler is a defect",
      Effect.gen(function*() {
        const { changes } = yield* client()
        const exit = yield* Deferred.make<Exit.Exit<unknown, unknown>>()
        const handle = yield* start(
          {},
          Effect.flatMap(Effect.exit(Stream.runHead(changes)), (result) => Deferred.succeed(exit, result))
        )
        yield* Effect.ignore(handle.priorityCall("Subscribe"))
        assert.include(defectOf(yield* Deferred.await(exit)), "changes")
      })
    )
  })

  describe(`${name}: the cost of changes`, () => {
    test.slow(
      "1,000 subscribers of one server cost the store what one costs, write nothing and leave no watch",
      Effect.gen(function*() {
        const { armed, measure, tenant } = yield* observedTenant()
        const costs = yield* Effect.forEach([1, 1_000], (subscribers) =>
          Effect.scoped(Effect.gen(function*() {
            const before = yield* add()
            const counts = yield* followMany(tenant, range(subscribers).map(() => 0))
            return yield* measure(
              Effect.andThen(add(), untilTrue(() => [...counts.values()].every((count) => count === before + 1)))
            )
          })))
        for (const cost of costs) assert.deepStrictEqual(cost, { transactions: 2, reads: 2, writes: 0, watches: 1 })
        assert.strictEqual(armed.size, 0)
      })
    )

    test.slow(
      "subscriptions start in batches, and a change costs the same among 1,000 subscriptions as alone",
      Effect.gen(function*() {
        const { measure, tenant } = yield* observedTenant({ maxWatches: (yield* Backend.Backend).maxWatches && 10_000 })
        const starting = followMany(tenant, range(1_000))
        let counts: Effect.Success<typeof starting>
        const startup = yield* measure(Effect.map(starting, (result) => counts = result))
        assert.isBelow(startup.transactions, 100)
        const change = yield* measure(Effect.andThen(add(7), untilTrue(() => counts.get(7) === 1)))
        assert.deepInclude(change, { transactions: 2, watches: 1 })
        // On FoundationDB, the headers of the other servers in the bucket are read too.
        assert.isAtMost(change.reads, 6)
      })
    )

    test(
      "subscriptions use at most half of a backend's watches, and poll for the rest",
      Effect.gen(function*() {
        const { armed, tenant } = yield* observedTenant({ maxWatches: 10 })
        const counts = yield* followMany(tenant, range(20))
        yield* idle
        assert.strictEqual(armed.size, 5)
        yield* inTenant(tenant)(Effect.forEach(range(20), (n) => add(n)))
        yield* untilTrue(() => [...counts.values()].every((count) => count === 1))
      })
    )

    test(
      "a change of a state costs one more write on a backend that limits its watches, and none on any other",
      Effect.gen(function*() {
        const { commitCanBeUnknown } = yield* Backend.Backend
        const writes = yield* Effect.forEach(
          [undefined, 10],
          Effect.fnUntraced(function*(maxWatches) {
            const { measure, tenant } = yield* observedTenant({ maxWatches })
            yield* inTenant(tenant)(add())
            return (yield* measure(inTenant(tenant)(add()))).writes - (commitCanBeUnknown ? 1 : 0)
          })
        )
        // The header with its state, without the commit marker.
        assert.deepStrictEqual(writes, [1, 2])
      })
    )

    test.nightly(
      "over 10,000 subscriptions to different servers see their changes, within FoundationDB's limit of watches",
      Effect.gen(function*() {
        const { maxWatches } = yield* Backend.Backend
        const { armed, tenant } = yield* observedTenant({ maxWatches: maxWatches && 10_000 })
        const servers = byTier({ quick: 12_000, full: 50_000 })
        const counts = yield* followMany(tenant, range(servers))
        const changed = range(100).map((n) => n * (servers / 100 - 1))
        yield* Effect.forEach(changed, (n) => add(n), { concurrency: 10 })
        yield* untilTrue(() => changed.every((n) => counts.get(n) === 1))
        assert.lengthOf([...counts.values()].filter((count) => count !== undefined), changed.length)
        if (maxWatches !== undefined) assert.isAtMost(armed.size, 5_000)
      })
    )
  })
})
