/** Tests what happens to the calls beyond a limit, and that a call stops counting when it causes no more load. */
import { assert, it } from "@effect/vitest"
import { Effect, Fiber, type Latch, Layer, Logger, Schema, type Scope } from "effect"
import { Admin, DgenServer, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { CurrentWork } from "../../../../src/internal/base/scheduling/workClass.ts"
import { CALL_POLICY } from "../../../../src/internal/server/extensions/admission/hostLoad.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { burst } from "../../../system/simulation/traffic.ts"
import { test as testOnStore } from "./support.ts"

const LIMIT = CALL_POLICY.initial

class Desk extends DgenServer.Service<Desk>()("Desk", {
  state: Schema.Array(Schema.Int),
  messages: {
    Add: DgenServer.call({ payload: Schema.Int }),
    MayLock: DgenServer.call({ payload: Schema.Int, locks: true }),
    Crash: DgenServer.call(),
    Defer: DgenServer.call()
  }
}) {}

const append = (n: number, state: ReadonlyArray<number>) => DgenServer.reply(undefined, [...state, n])

const desk = Desk.behaviour({
  init: Effect.succeed([]),
  handlers: {
    Add: append,
    MayLock: (n, state) => n < 0 ? DgenServer.lock(state) : append(n, state),
    Crash: () => Effect.andThen(Effect.yieldNow, Effect.die("a bug")),
    Defer: (_, state) => DgenServer.noReply(state)
  }
})

const test = (
  title: string,
  body: (latch: Latch.Latch) => Effect.gen.Return<void, unknown, Tenant.Tenant | Scope.Scope>
) =>
  testOnStore(title, function*(latch) {
    yield* Effect.provide(
      Effect.gen(() => body(latch)),
      yield* Layer.build(Layer.provideMerge(Tenant.layer(["desk"]), Logger.layer([])))
    )
  })

/** `MayLock` with a negative number locks, and calls "ada". */
const start = (name: string, consumeK = LIMIT) =>
  Effect.provide(
    Desk.start(desk, { tuid: [name], consumeK, lockTimeout: "1 minute" }),
    Desk.layerLocked({ MayLock: (n, state) => Effect.as(Effect.ignore(add("ada", 100)), append(n, state)) })
  )

const client = (name: string | number) => Desk.client({ tuid: [name] })

const add = (name: string | number, timeout = 5_000) =>
  Effect.flatMap(client(name), ({ call }) => call("Add", 0, { timeout }))

/** Begins as many calls as a limit allows. */
const fill = (call: (index: number) => Effect.Effect<unknown, unknown, Tenant.Tenant>) =>
  Effect.andThen(Effect.forkChild(burst(LIMIT, call)), Effect.sleep(100))

test("calls that wait are handled in order, whether or not they may lock", function*() {
  const server = yield* client("ada")
  yield* Effect.andThen(fill(() => add("ada")), Effect.forkChild(Effect.delay(start("ada"), 100)))
  yield* burst(4, (n) => server.call(n % 2 === 0 ? "Add" : "MayLock", n))
  assert.deepStrictEqual((yield* server.state)?.slice(LIMIT), [0, 1, 2, 3])
})

test("a call that waits too long is not sent, and its error names no other server", function*() {
  for (const name of ["ada", "bob"]) {
    yield* fill(() => add(name))
    assert.include(yield* Effect.flip(add(name, 1_000)), { _tag: "Overloaded", tuid: `["${name}"]` })
    assert.strictEqual(yield* (yield* client(name)).queueLength, LIMIT)
  }
})

for (const [servers, count] of [["one server", 1], ["many servers", Infinity]] as const) {
  test(`calls to ${servers} that were rejected or have timed out leave the whole limit to later ones`, function*() {
    // The timeout is too short for a call to count as slow, which would lower the limit.
    const send = () => burst(LIMIT + 2, (n) => add(n % count, 20))
    for (const delay of [0, 100]) {
      assert.deepStrictEqual(yield* Effect.delay(send(), delay), { CallTimeout: LIMIT, Overloaded: 2 })
    }
  })
}

test("callers who leave while another call waits leave the whole limit to later ones", function*() {
  yield* Effect.andThen(fill(() => add("ada", 150)), Effect.flip(add("ada", 200)))
  assert.deepStrictEqual(yield* Effect.delay(burst(LIMIT, () => add("ada", 20)), 500), { CallTimeout: LIMIT })
})

test("callers who leave before or during their transaction keep no later call out", function*(latch) {
  const server = yield* Effect.tap(start("blocked", 1), Effect.sleep(100))
  // The second call waits for the transaction of the first.
  const leave = Effect.timeoutOption(server.call("Add", 0), 10)
  yield* Effect.all([latch.close, leave, leave, latch.open, Effect.sleep(100)])
  yield* Effect.flatMap(Effect.forkChild(server.call("Crash"), { startImmediately: true }), Fiber.interrupt)
  yield* Effect.delay(server.stop(), 500)
  assert.deepStrictEqual(yield* burst(LIMIT, () => add("blocked", 20)), { CallTimeout: LIMIT })
})

test("calls that wait for a deferred reply keep no call to their server out", function*() {
  const server = yield* client("ada")
  yield* Effect.andThen(fill(() => server.call("Defer")), start("ada"))
  assert.deepStrictEqual(yield* burst(1, () => add("ada")), { answered: 1 })
})

test("calls to servers that nobody runs keep no call to another server out, nor change their order", function*() {
  yield* Effect.andThen(start("ada"), fill((n) => add(n)))
  const server = yield* client("ada")
  yield* burst(3, (n) => server.call("Add", n, { timeout: 1_000 }))
  assert.deepStrictEqual(yield* server.state, [0, 1, 2])
})

test("the call of a locked handler does not wait for the limit of other callers", function*() {
  const server = yield* Effect.andThen(fill(() => add("ada")), start("bob"))
  yield* server.call("MayLock", -1)
  assert.strictEqual(yield* (yield* client("ada")).queueLength, LIMIT + 1)
})

test("if a pause begins during the wait, a request fails, and a job sends its call after the resume", function*() {
  const Orders = Jobs.make("orders", { data: Schema.Int, maxAttempts: 1 })
  const server = yield* client("ada")
  yield* fill(() => add("ada"))
  yield* Effect.andThen(Layer.build(Orders.layerWorker(() => server.call("Add", 1))), Tenant.transact(Orders.add(1, 0)))
  yield* Effect.forkChild(Effect.delay(Tenant.transact(Admin.tenants.pause()), 500))
  assert.include((yield* Effect.flip(add("ada"))).message, "the tenant is paused")
  assert.strictEqual(yield* Effect.delay(server.queueLength, "10 seconds"), LIMIT)
  yield* Effect.andThen(Tenant.transact(Admin.tenants.resume()), start("ada"))
  assert.strictEqual((yield* Orders.awaitEnd(1)).state, "finished")
})

test(
  "a call that gets its turn during a pause is not sent, and leaves the whole limit to later ones",
  function*(latch) {
    const server = yield* Effect.tap(start("blocked", 1), Effect.sleep(100))
    yield* Effect.andThen(latch.close, fill(() => server.call("Add", 0)))
    const pause = Effect.delay(Tenant.transact(Admin.tenants.pause()), 100)
    yield* Effect.forkChild(Effect.andThen(pause, Effect.delay(latch.open, 700)))
    assert.include((yield* Effect.flip(add("blocked"))).message, "the tenant is paused")
    yield* Effect.all([server.stop(), Tenant.transact(Admin.tenants.resume()), Effect.sleep(100)])
    assert.deepStrictEqual(yield* burst(LIMIT, () => add("blocked", 20)), { CallTimeout: LIMIT })
  }
)

test("a pause does not reject the waiting call of work that runs at most once", function*() {
  const asAction = Effect.provideService(CurrentWork, { gate: (yield* CurrentTenant).gate, isAtMostOnce: true })
  yield* Effect.andThen(start("ada"), Tenant.transact(Admin.tenants.pause()))
  yield* Effect.forkChild(Effect.delay(Tenant.transact(Admin.tenants.resume()), "4 seconds"))
  assert.deepStrictEqual(yield* asAction(burst(LIMIT + 1, () => add("ada"))), { answered: LIMIT + 1 })
})

test("calls that nobody answers for seconds leave the whole limit to other servers", function*() {
  yield* Effect.andThen(fill((n) => add(n)), Effect.sleep(2_000))
  assert.deepStrictEqual(yield* burst(LIMIT, (n) => add(LIMIT + n, 20)), { CallTimeout: LIMIT })
})

test("a call that was rejected by the limit of its process leaves the whole limit to later ones", function*(latch) {
  yield* Effect.andThen(latch.close, fill((n) => add(`blocked ${n}`, 200)))
  // Calls that may lock share only the limit of the process with the others.
  const error = yield* Effect.flip((yield* client("ada")).call("MayLock", 0, { timeout: 20 }))
  assert.strictEqual(error._tag, "Overloaded")
  assert.deepStrictEqual(yield* Effect.delay(burst(LIMIT, (n) => add(`blocked ${n}`, 20)), 500), { CallTimeout: LIMIT })
})

it.effect("under a manual clock, unanswered calls keep no call out", () =>
  Effect.gen(function*() {
    for (let n = 0; n < LIMIT; n++) yield* Effect.forkChild(add(n), { startImmediately: true })
    const server = yield* Effect.tap(start("ada"), add("ada"))
    assert.deepStrictEqual(yield* server.state, [0])
  }).pipe(Effect.scoped, Effect.provide(Layer.provide(Tenant.layer(["desk"]), MemoryBackend.layer))))
