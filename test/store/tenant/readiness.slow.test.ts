/** Tests the readiness of a process that loses some of its queries, beside a healthy one on the same store. */
import { assert } from "@effect/vitest"
import { Clock, Effect, Layer, Schema } from "effect"
import { Admin, Backend, type BackendError, DgenServer, MemoryBackend, Tenant, Transaction } from "effect-dgen"
import { hostname } from "node:os"
import { backendError } from "../../../src/internal/backend/shared/errors.ts"
import { captureLogs } from "../../server/support.ts"
import { interceptCommits } from "../../support/commits.ts"
import { itVirtual } from "../../support/itVirtual.ts"

type Outcome = Effect.Effect<void, BackendError.BackendError>

/** Decides what happens to a message of this size between the process and the store. */
type Fault = (kind: "reply" | "commit", bytes: number) => Outcome

const LARGE = new Uint8Array(5_000)
const reset = Effect.fail(backendError("Unavailable", "the connection was reset"))
const stall = Effect.delay(Effect.fail(backendError("Unavailable", "no response")), "8 seconds")
const large = (lost: "reply" | "commit", outcome: Outcome): Fault => (kind, bytes) =>
  kind === lost && bytes >= LARGE.length ? outcome : Effect.void
const none: Fault = () => Effect.void

const sizeOf = (rows: ReadonlyArray<object>) =>
  rows.reduce((sum, row) => sum + ("value" in row ? (row.value as Uint8Array).length : 0), 0)

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: { Get: DgenServer.call({ success: Schema.Int }) }
}) {}

const host = Counter.layerHost(
  Counter.behaviour({ init: Effect.succeed(0), handlers: { Get: (_, n) => DgenServer.reply(n, n) } })
)

const readAndWrite = Tenant.transact(Effect.andThen(Transaction.get(["large"]), Transaction.set(["large"], LARGE)))

const start = Effect.fnUntraced(function*(role: "host" | "client" = "client") {
  const clock = yield* Clock.Clock
  const store = yield* Effect.provide(Backend.Backend, yield* Layer.build(MemoryBackend.layer))
  const network = { fault: none, commits: 0 }
  const pass: Fault = (kind, bytes) =>
    Effect.provideService(Effect.suspend(() => network.fault(kind, bytes)), Clock.Clock, clock)
  const faulty = interceptCommits(store, ({ mutations }, commit) => {
    network.commits++
    return Effect.andThen(pass("commit", sizeOf(mutations)), commit)
  })
  const begin = Effect.map(faulty.begin, (driver): Backend.DriverTransaction => ({
    ...driver,
    get: (key) => Effect.tap(driver.get(key), (value) => pass("reply", value?.length ?? 0)),
    getRange: (...range) => Effect.tap(driver.getRange(...range), (rows) => pass("reply", sizeOf(rows)))
  }))
  const logs = captureLogs()
  const build = (backend: Backend.Backend["Service"]) =>
    Layer.build(Layer.fresh((role === "host" ? host : Layer.empty).pipe(
      Layer.provideMerge(Tenant.layer(["ready"])),
      Layer.provideMerge([Layer.succeed(Backend.Backend, backend), logs.layer])
    )))
  const inHealthy = Effect.provideContext(yield* build(store))
  const inFaulty = Effect.provideContext(yield* build({ ...store, begin, processId: new Uint8Array(16) }))
  yield* inHealthy(readAndWrite)
  yield* Effect.addFinalizer(() => Effect.sync(() => network.fault = none))
  const problems = inHealthy(Effect.map(Admin.tenants.problems(), ({ items }) => items))
  /** Returns the verdicts of `seconds` seconds, without repetitions. */
  const observe = Effect.fnUntraced(function*(seconds: number) {
    const seen: Array<string> = []
    for (let n = 0; n < seconds; n++) {
      yield* Effect.sleep("1 second")
      const verdict = (yield* Effect.isSuccess(inFaulty(Tenant.ping))) ? "ready" : "unready"
      if (seen.at(-1) !== verdict) seen.push(verdict)
    }
    return seen
  })
  /** Runs `request` again and again while it observes. */
  const observeUnder = <E>(request: Effect.Effect<unknown, E, Tenant.Tenant>, seconds: number) =>
    Effect.raceFirst(observe(seconds), Effect.forever(Effect.delay(Effect.ignore(inFaulty(request)), 100)))
  return { network, logs, inFaulty, inHealthy, problems, observe, observeUnder }
})

for (const role of ["host", "client"] as const) {
  for (const kind of ["reply", "commit"] as const) {
    for (const [name, outcome] of Object.entries({ reset, stall })) {
      itVirtual(
        `a ${role} is unready for as long as each large ${kind} meets a ${name}, with and without traffic`,
        Effect.fnUntraced(function*() {
          const { inFaulty, inHealthy, logs, network, observe, observeUnder, problems } = yield* start(role)
          network.fault = large(kind, outcome)
          assert.deepStrictEqual(yield* observeUnder(readAndWrite, 20), ["ready", "unready"])
          assert.deepStrictEqual(yield* observe(90), ["unready"])
          assert.include((yield* Effect.flip(inFaulty(Tenant.ping))).message, "keep timing out")
          yield* inHealthy(Tenant.ping)
          const found = yield* problems
          assert.deepStrictEqual(found.map(({ _tag }) => _tag), ["unreadyProcess"])
          assert.include(found[0]!.description, `${hostname()}:${process.pid} is not ready, because its queries`)

          network.fault = none
          assert.deepStrictEqual(yield* observe(20), ["unready", "ready"])
          assert.isEmpty(yield* problems)
          for (const text of ["is not ready", "is ready again"]) {
            assert.lengthOf(logs.lines.filter((line) => line.includes(text)), 1)
          }
          network.commits = 0
          yield* observe(30)
          if (role === "client") assert.strictEqual(network.commits, 0)
        }),
        "5 minutes"
      )
    }
  }
}

const refuse = (...error: Parameters<typeof backendError>) => large("commit", Effect.fail(backendError(...error)))

const HARMLESS: Record<string, Fault> = {
  "conflicts": refuse("Conflict", "a key has changed"),
  "snapshots that expire": refuse("TransactionTooOld", "the body is slow"),
  "refusals for a full disk": refuse("DiskFull", "no space"),
  "refusals for a lock": refuse("Unavailable", "the database is locked", { code: 5 }),
  "slow replies": large("reply", Effect.sleep("4 seconds")),
  "failures of all commits": (kind) => kind === "commit" ? reset : Effect.void,
  "timeouts of a store that is slow for everyone": (_, bytes) => bytes >= LARGE.length ? stall : Effect.sleep(1_500)
}

for (const [name, fault] of Object.entries(HARMLESS)) {
  itVirtual(
    `${name} make no process unready, while they last or when they end`,
    Effect.fnUntraced(function*() {
      const { network, observeUnder, problems } = yield* start()
      for (network.fault of [fault, none]) {
        assert.deepStrictEqual(yield* observeUnder(readAndWrite, 40), ["ready"])
        assert.isEmpty(yield* problems)
      }
    }),
    "5 minutes"
  )
}

itVirtual(
  "a body that fails with the error of a lost query makes no process unready",
  Effect.fnUntraced(function*() {
    const { observeUnder } = yield* start()
    assert.deepStrictEqual(yield* observeUnder(Tenant.transact(reset), 20), ["ready"])
  })
)

itVirtual(
  "occasional losses of all connections at once make no process unready",
  Effect.fnUntraced(function*() {
    const { network, observeUnder } = yield* start()
    for (let n = 0; n < 4; n++) {
      let remaining = 5
      network.fault = () => remaining-- > 0 ? reset : Effect.void
      assert.deepStrictEqual(yield* observeUnder(readAndWrite, 12), ["ready"])
    }
  })
)

itVirtual(
  "a process is unready while it keeps losing queries of a size that the probe does not have",
  Effect.fnUntraced(function*() {
    const { network, observe, observeUnder } = yield* start()
    network.fault = (_, bytes) => bytes === LARGE.length ? reset : Effect.void
    assert.deepStrictEqual(yield* observeUnder(readAndWrite, 30), ["ready", "unready"])
    assert.deepStrictEqual(yield* observe(12), ["unready", "ready"])
  })
)

itVirtual(
  "an unready process that is cut off from the store stops being a problem",
  Effect.fnUntraced(function*() {
    const { network, observeUnder, problems } = yield* start()
    network.fault = large("reply", reset)
    yield* observeUnder(readAndWrite, 10)
    network.fault = () => reset
    assert.lengthOf(yield* problems, 1)
    assert.isEmpty(yield* Effect.delay(problems, "30 seconds"))
  })
)
