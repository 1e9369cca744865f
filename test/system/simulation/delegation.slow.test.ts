/** Tests the delays and the cost of delegation, with simulated processes that start and are killed. */
import { assert, it } from "@effect/vitest"
import {
  Array,
  Deferred,
  type Duration,
  Effect,
  Fiber,
  Layer,
  Logger,
  Metric,
  Option,
  Schedule,
  Schema,
  type Scope
} from "effect"
import { Admin, type Backend, DgenServer, Jobs, Tenant } from "effect-dgen"
import { run, type World } from "../../../src/testing/Simulation.ts"
import { makeVersion, type Version } from "../../server/hosting/versions.ts"

const SERVERS = 24

/** Shorter than the first retry of a declined server, so a call succeeds only if no request is lost. */
const PROMPT = "900 millis"

const tenant = Tenant.layer(["delegation"])

const makeFleet = Effect.fnUntraced(function*(world: World) {
  const registry = new Map()
  const inRegistry = Effect.provideService(Metric.MetricRegistry, registry)
  const spawn = Effect.fnUntraced(function*<E>(name: string, host: Layer.Layer<never, E, Tenant.Tenant>) {
    const started = Deferred.makeUnsafe<void>()
    const layer = Layer.fresh(Layer.provide(host, tenant))
    const program = Effect.andThen(Deferred.succeed(started, undefined), Effect.never)
    const process = yield* world.spawn(name, inRegistry(Effect.provide(program, layer)))
    yield* Effect.andThen(Deferred.await(started), Effect.sleep("300 millis"))
    return process
  })
  const start = (version: Version, name: string, locked?: Effect.Effect<void>, options?: DgenServer.HostOptions) =>
    spawn(name, makeVersion(version, name, locked).layerHost(options))
  const { behaviour, Diary } = makeVersion("newState", "sender")
  const clients = yield* Effect.forEach(
    Array.range(1, SERVERS),
    (id) =>
      Effect.andThen(Tenant.transact(behaviour.callTx("Add", "new", { tuid: [id] })), Diary.client({ tuid: [id] }))
  )
  /** Calls every server, and returns the hosts that replied. */
  const call = (timeout: Duration.Input, tag: "Add" | "Work" = "Add") =>
    Effect.map(
      Effect.forEach(clients, (client) => client.call(tag, "line", { timeout }), { concurrency: "unbounded" }),
      (names) => [...new Set(names)].sort()
    )
  const delegations = Effect.map(
    inRegistry(Metric.snapshot),
    (metrics) =>
      (metrics.find(({ id }) => id === "effect_dgen_host_delegations_total")?.state as any)?.count as number ?? 0
  )
  return { backup: world.backup, call, delegations, Diary, spawn, start }
})

type Fleet = Effect.Success<ReturnType<typeof makeFleet>>

const test = (
  title: string,
  body: (fleet: Fleet) => Effect.Effect<void, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>
) =>
  it.live(
    title,
    () =>
      run({ seed: 1 }, (world) => Effect.provide(Effect.flatMap(makeFleet(world), body), Layer.fresh(tenant))).pipe(
        Effect.provide(Logger.layer([]))
      )
  )

test("a call to a newer state costs at most one delegation, however many old hosts run", ({ call, delegations, start }) =>
  Effect.gen(function*() {
    for (const index of Array.range(1, 6)) yield* start("old", `old ${index}`)
    yield* start("newState", "new")
    for (const _ of Array.range(1, 3)) assert.deepStrictEqual(yield* call(PROMPT), ["new"])
    yield* Effect.sleep("10 seconds")
    assert.isAtMost(yield* delegations, 3 * SERVERS)
  }))

test("newer states are not delegated among hosts of one version, and run at once when a new host starts", (fleet) =>
  Effect.gen(function*() {
    for (const name of ["a", "b", "c"]) yield* fleet.start("old", name)
    const calls = yield* Effect.forkChild(fleet.call("1 hour"))
    yield* Effect.sleep("70 seconds")
    assert.strictEqual(yield* fleet.delegations, 0)
    yield* fleet.start("newState", "new")
    assert.deepStrictEqual(yield* Effect.timeout(Fiber.join(calls), "1 millis"), ["new"])
  }))

test("calls to newer states succeed within the default timeout after their delegate is killed", ({ call, start }) =>
  Effect.gen(function*() {
    yield* start("old", "old")
    const first = yield* start("newState", "first")
    yield* start("newState", "second")
    assert.deepStrictEqual(yield* call(PROMPT), ["first", "second"])
    yield* first.kill
    assert.deepStrictEqual(yield* call("5 seconds"), ["second"])
  }))

test("the locks of a killed delegate expire, and another delegate handles their messages", ({ call, start }) =>
  Effect.gen(function*() {
    yield* start("old", "old")
    const first = yield* start("newState", "first", Effect.never)
    const calls = yield* Effect.forkChild(call("7 seconds", "Work"))
    yield* Effect.andThen(Effect.sleep("1 second"), first.kill)
    yield* start("newState", "second")
    assert.deepStrictEqual(yield* Fiber.join(calls), ["second"])
  }))

test("only the preferred host counts the attempts of a message that no host can decode", ({ Diary, start }) =>
  Effect.gen(function*() {
    const options = { undecodableGrace: 0, deadLetterThreshold: 3, restart: Schedule.spaced("1 minute") }
    for (const name of ["a", "b", "c"]) yield* start("old", name, undefined, options)
    const diary = yield* Diary.client({ tuid: ["unsigned"] })
    yield* Effect.forkChild(diary.call("Sign", { timeout: "1 hour" }))
    yield* Effect.sleep("90 seconds")
    const { attempts } = yield* Tenant.transact(Admin.servers.get("Diary", ["unsigned"]))
    assert.deepStrictEqual([attempts, yield* diary.queueLength], [2, 1])
  }))

test("a restore brings back messages to newer states, and they are delegated again", (fleet) =>
  Effect.gen(function*() {
    yield* fleet.start("old", "old")
    const clients = yield* Effect.forEach(Array.range(1, SERVERS), (id) => fleet.Diary.client({ tuid: [id] }))
    for (const client of clients) yield* client.cast("Note", "cast")
    const restore = yield* fleet.backup
    yield* fleet.start("newState", "new")
    yield* fleet.call(PROMPT)
    yield* Effect.andThen(restore, Effect.sleep("5 seconds"))
    for (const client of clients) assert.deepStrictEqual<unknown>(yield* client.state, { entries: ["new", "cast"] })
  }))

test("durable actions with a new payload run in order on the one new host among old ones", ({ spawn }) =>
  Effect.gen(function*() {
    const sent: Array<unknown> = []
    const makeMailer = (payload: Schema.Codec<any>) => {
      class Mailer extends DgenServer.Service<Mailer>()("Mailer", {
        hosted: true,
        state: Schema.Null,
        messages: { Submit: DgenServer.cast({ payload }) },
        actions: { Send: DgenServer.durable({ payload }) }
      }) {}
      const behaviour = Mailer.behaviour({
        init: Effect.succeed(null),
        handlers: { Submit: (item) => DgenServer.noReply(null, [Mailer.action("Send", item)]) }
      })
      const actions = Mailer.layerActions({ Send: (item) => Effect.sync(() => void sent.push(item)) })
      return { Mailer, host: Layer.provide(Mailer.layerHost(behaviour), actions) }
    }
    for (const name of ["a", "b", "c"]) yield* spawn(name, makeMailer(Schema.String).host)
    const { host, Mailer } = makeMailer(Schema.Int)
    yield* spawn("new", host)
    const mailer = yield* Mailer.client({ tuid: [1] })
    for (const item of Array.range(1, 10)) yield* mailer.cast("Submit", item)
    yield* Effect.sleep("15 seconds")
    assert.deepStrictEqual(sent, Array.range(1, 10))
  }))

test("an old worker leaves further undecodable jobs once a new worker has claimed the first 1,000", () =>
  Effect.gen(function*() {
    const Old = Jobs.make("work", { data: Schema.String })
    const New = Jobs.make("work", { data: Schema.Int, leaseTimeout: "1 hour" })
    const scanAfter = (delay: Duration.Input) => Effect.delay(Old.accept({ timeout: "500 millis" }), delay)
    yield* Tenant.transact(Effect.forEach(Array.range(1, 1_050), (id) => New.add(id, id)))
    // The second scan postpones all jobs by the longest delay, and the third finds them due.
    for (const delay of [0, "1 minute", "30 seconds"] as const) yield* scanAfter(delay)
    yield* Effect.repeat(New.accept({ timeout: 0 }), { while: Option.isSome })
    yield* scanAfter("20 seconds")
    assert.isTrue(Option.isSome(yield* New.accept({ timeout: 0 })))
  }))
