/** Tests that a server runs on a host that can decode its state and messages, wherever it is placed. */
import { assert, describe } from "@effect/vitest"
import { Array, Context, Deferred, Effect, Exit, Fiber, Layer, Metric, Scope } from "effect"
import { Admin, type DgenServer, Tenant } from "effect-dgen"
import { Membership } from "../../../src/internal/server/hosting/membership.ts"
import { CurrentTenant, type TenantRuntime } from "../../../src/internal/store/tenant/service.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { until, untilTrue } from "../../support/until.ts"
import { atOnce } from "../../support/within.ts"
import { captureLogs, inTenant, makeTests, otherTenantLayer } from "../support.ts"
import { makeVersion, type Version } from "./versions.ts"

/** Enough servers that some are placed on each host. */
const IDS = Array.makeBy(16, (index) => `d${index}`)

const forAll = <A, E, R>(run: (id: string) => Effect.Effect<A, E, R>) =>
  Effect.forEach(IDS, run, { concurrency: "unbounded" })

const assertAll = <A, E, R>(run: (id: string) => Effect.Effect<A, E, R>, expected: A) =>
  Effect.map(forAll(run), (results) => assert.deepStrictEqual(results, IDS.map(() => expected)))

const upgraded = makeVersion("newState", "sender")

/** Writes a state of the new version without a host. */
const upgrade = (id: string) => Tenant.transact(upgraded.behaviour.callTx("Add", "new", { tuid: [id] }))

const client = (id: string) => Effect.orDie(upgraded.Diary.client({ tuid: [id] }))

const detail = (id: string) => Tenant.transact(Admin.servers.get("Diary", [id]))

const attempts = (id: string) =>
  Effect.catchTag(Effect.map(detail(id), (server) => server.attempts), "NameNotFound", () => Effect.succeed(0))

const problems = (id: string) => Effect.map(detail(id), ({ stuck }) => stuck)

const makeFleet = () => {
  const running = new Set<TenantRuntime>()
  const registry = new Map()
  const logs = captureLogs()
  const agreement = untilTrue(() =>
    [...running].every((tenant) => Membership.of(tenant).liveHosts("Diary").hostIds.length === running.size)
  )
  /** Starts a host, and waits until all hosts agree on the placement. */
  const start = Effect.fnUntraced(
    function*(
      version: Version,
      name: string = version,
      options?: DgenServer.HostOptions,
      locked?: Effect.Effect<void>
    ) {
      const { Diary, layerHost } = makeVersion(version, name, locked)
      const layer = yield* otherTenantLayer
      const scope = yield* Scope.fork(yield* Scope.Scope)
      const host = yield* inTenant(layer)(Layer.buildWithScope(layerHost(options), scope))
      const tenant = yield* inTenant(layer)(CurrentTenant)
      running.add(tenant)
      yield* agreement
      return {
        hosted: (id: string) => Effect.provide(Diary.hosted({ tuid: [id] }), Context.merge(layer, host)),
        stop: Effect.suspend(() => (running.delete(tenant), Effect.andThen(Scope.close(scope, Exit.void), agreement)))
      }
    },
    Effect.provide(logs.layer),
    Effect.provideService(Metric.MetricRegistry, registry)
  )
  const delegations = Effect.map(
    Effect.provideService(Metric.snapshot, Metric.MetricRegistry, registry),
    (metrics) =>
      (metrics.find(({ id }) => id === "effect_dgen_host_delegations_total")?.state as any)?.count as number ?? 0
  )
  return { delegations, logs, start }
}

storeSuite((name, backend) => {
  const test = makeTests(backend, "delegation")

  describe(`${name}: delegation of servers during a rolling deploy`, () => {
    test.slow(
      "one new host among three old hosts handles the calls, casts and timers of newer states, and no problem is reported",
      Effect.gen(function*() {
        const { logs, start } = makeFleet()
        for (const version of ["old", "old", "newState", "old"] as const) yield* start(version)
        yield* forAll(upgrade)
        yield* forAll(Effect.fnUntraced(function*(id) {
          const diary = yield* client(id)
          assert.strictEqual(yield* diary.call("Add", "call"), "newState")
          yield* diary.cast("Note", "cast")
          yield* diary.castLater("Note", "timer", { delay: 10 })
          yield* until(diary.state, (state) => JSON.stringify(state).includes("timer"))
          assert.strictEqual(yield* diary.call("Work", "locked"), "newState")
          assert.deepStrictEqual(yield* diary.call("Read"), ["new", "call", "cast", "timer", "locked"])
        }))
        yield* assertAll(problems, [])
        assert.strictEqual(logs.count("Error"), 0)
        yield* until(Tenant.transact(Admin.servers.list({ stuck: true })), ({ scanned }) => scanned === 0)
      })
    )

    test.slow(
      "the inline calls and out-of-band messages of an old process reach a newer state through its queue",
      Effect.gen(function*() {
        const { start } = makeFleet()
        const old = yield* start("old")
        yield* start("newState")
        yield* forAll(upgrade)
        yield* forAll(Effect.fnUntraced(function*(id) {
          const diary = yield* old.hosted(id)
          assert.strictEqual(yield* diary.call("Add", "inline"), "newState")
          yield* diary.priorityCast("Note", "priority")
          yield* diary.info("Hint", "info")
          assert.deepStrictEqual(yield* diary.priorityCall("Read"), ["new", "inline", "priority", "info"])
        }))
        yield* assertAll(problems, [])
      })
    )

    for (const version of ["old", "strict"] as const) {
      const subject = version === "old" ? "a new message" : "a payload that only a filter rejects"
      test(
        `${subject} is handled by the one host that can decode it, without a failed delivery attempt`,
        Effect.gen(function*() {
          const { start } = makeFleet()
          for (const _ of [1, 2]) yield* start(version, version, { deadLetterThreshold: 1 })
          yield* start(version === "old" ? "newMessage" : "old")
          yield* forAll(Effect.fnUntraced(function*(id) {
            const diary = yield* client(id)
            if (version === "old") assert.strictEqual(yield* diary.call("Sign"), "newMessage")
            yield* diary.cast("Note", "a long line")
            assert.deepStrictEqual(yield* diary.call("Read"), ["a long line"])
          }))
          yield* assertAll(problems, [])
        })
      )
    }

    test(
      "a delegate returns a server to its preferred host when the queue is empty",
      Effect.gen(function*() {
        const { delegations, start } = makeFleet()
        yield* start("old")
        yield* start("newMessage")
        const add = (id: string) => Effect.flatMap(client(id), (diary) => diary.call("Add", "line"))
        const placement = yield* forAll(add)
        assert.strictEqual(yield* delegations, 0)
        yield* assertAll((id) => Effect.flatMap(client(id), (diary) => diary.call("Sign")), "newMessage")
        yield* Effect.sleep("2 seconds")
        const count = yield* delegations
        assert.isAtLeast(count, placement.filter((host) => host === "old").length)
        assert.deepStrictEqual(yield* forAll(add), placement)
        assert.strictEqual(yield* delegations, count)
      })
    )

    test.slow(
      "after a rollback a newer state waits and is reported, and it runs as soon as a new host starts again",
      Effect.gen(function*() {
        const { start } = makeFleet()
        for (const _ of [1, 2]) yield* start("old", "old", { deadLetterThreshold: 1 })
        const first = yield* start("newState")
        yield* forAll(upgrade)
        yield* first.stop
        const call = (id: string) =>
          Effect.flatMap(client(id), (diary) => diary.call("Add", "waited", { timeout: "5 minutes" }))
        const calls = yield* Effect.forkChild(assertAll(call, "second"))
        yield* forAll((id) => until(problems(id), (stuck) => stuck.includes("unloadableState")))
        yield* assertAll(attempts, 0)
        yield* start("newState", "second")
        yield* atOnce(Fiber.join(calls))
        yield* assertAll(problems, [])
      })
    )

    test(
      "without a host of another version, direct messages to a newer state fail at once and are not stored",
      Effect.gen(function*() {
        const old = yield* makeFleet().start("old")
        yield* upgrade("d")
        const diary = yield* old.hosted("d")
        const sends: ReadonlyArray<Effect.Effect<unknown, Error>> = [
          diary.call("Add", "inline"),
          diary.priorityCall("Read"),
          diary.info("Hint", "info")
        ]
        for (const send of sends) {
          const { message, name } = yield* atOnce(Effect.flip(send))
          assert.include(name, "ServerStopped")
          assert.include(message, "newer version")
        }
        assert.strictEqual(yield* diary.queueLength, 0)
      })
    )

    test(
      "a new host logs its failed migration although an old host still handles the messages",
      Effect.gen(function*() {
        const { logs, start } = makeFleet()
        const add = (id: string) => Effect.flatMap(client(id), (diary) => diary.call("Add", "line"))
        yield* start("old")
        yield* forAll(add)
        yield* start("brokenMigration")
        yield* assertAll(add, "old")
        assert.isTrue(logs.lines.some((line) => line.startsWith("Error") && line.includes("a bug in the migration")))
      })
    )

    test(
      "a message that stayed undecodable beyond its grace period is still handled by a host that starts later",
      Effect.gen(function*() {
        const { start } = makeFleet()
        yield* start("old", "old", { undecodableGrace: 0 })
        const call = (id: string) => Effect.flatMap(client(id), (diary) => diary.call("Sign", { timeout: "5 minutes" }))
        const calls = yield* Effect.forkChild(assertAll(call, "newMessage"))
        yield* forAll((id) => until(attempts(id), (count) => count > 0))
        yield* start("newMessage")
        yield* Fiber.join(calls)
      })
    )

    test(
      "a message whose handler calls a newer state with callTx is handled by a new host",
      Effect.gen(function*() {
        const { start } = makeFleet()
        yield* start("old")
        yield* start("newState")
        yield* forAll((id) => upgrade(`callee ${id}`))
        const forward = (id: string) => Effect.flatMap(client(id), (diary) => diary.call("Forward", `callee ${id}`))
        yield* assertAll(forward, "newState")
      })
    )

    test(
      "a locked handler whose state is upgraded while it runs in an old process runs again in a new one",
      Effect.gen(function*() {
        const { start } = makeFleet()
        const [started, release] = [Deferred.makeUnsafe<void>(), Deferred.makeUnsafe<void>()]
        const locked = Effect.andThen(Deferred.succeed(started, undefined), Deferred.await(release))
        const old = yield* start("old", "old", { lockTimeout: "5 minutes" }, locked)
        const diary = yield* old.hosted("d")
        const call = yield* Effect.forkChild(diary.call("Work", "locked", { timeout: "5 minutes" }))
        yield* Deferred.await(started)
        const newer = yield* start("newState", "new", { lockTimeout: "5 minutes" })
        yield* (yield* newer.hosted("d")).priorityCast("Note", "priority")
        yield* Deferred.succeed(release, undefined)
        assert.strictEqual(yield* Fiber.join(call), "new")
        assert.deepStrictEqual(yield* diary.call("Read"), ["priority", "locked"])
      })
    )
  })
})
