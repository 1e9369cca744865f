/** Tests that an asynchronous effect in a handler never starts, and that its message is not retried on a schedule. */
import { assert, describe } from "@effect/vitest"
import {
  type Context,
  Deferred,
  Effect,
  Exit,
  Fiber,
  Layer,
  Queue,
  Request,
  RequestResolver,
  Schema,
  Semaphore,
  Stream,
  Tracer
} from "effect"
import { Admin, BackendError, DgenServer as Hosted, Tenant, Transaction } from "effect-dgen"
import { StrictMode } from "effect-dgen/testing"
import { commitWith } from "../../../support/commits.ts"
import { idle } from "../../../support/idle.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { atOnce } from "../../../support/within.ts"
import * as DgenServer from "../../hostable.ts"
import { inTenant, interceptedTenant, makeTests, otherTenantLayer, until } from "../../support.ts"

type Body = Effect.Effect<unknown, unknown, Transaction.Transaction>

class Till extends DgenServer.Service<Till>()("Till", {
  state: Schema.Array(Schema.String),
  messages: {
    Call: DgenServer.call({ payload: Schema.String, error: Schema.Literal("declined") }),
    Cast: DgenServer.cast({ payload: Schema.String }),
    Lock: DgenServer.cast({ payload: Schema.String, locks: true })
  }
}) {}

class Vault extends Hosted.Service<Vault>()("Vault", {
  hosted: true,
  state: Schema.Int,
  messages: { Open: Hosted.call({ transactional: true }) },
  events: Schema.Int,
  eventRetention: "30 days"
}) {}

const vault = (body: Body, init: Body = Effect.void) =>
  Vault.behaviour({
    init: Effect.as(Effect.orDie(init), 0),
    handlers: { Open: (_, count) => Effect.as(Effect.orDie(body), Hosted.reply(undefined, count + 1)) }
  })

/** Starts a server whose handlers run the body that their payload names. Any other payload is only added to the state. */
const start = (bodies: Readonly<Record<string, Body>>, options: DgenServer.Options = {}) => {
  const run = (name: string, done: ReadonlyArray<string>) =>
    Effect.as((bodies[name] ?? Effect.void) as Effect.Effect<unknown>, [...done, name])
  const behaviour = Till.behaviour({
    init: Effect.succeed([]),
    handlers: {
      Call: (name, done) => Effect.map(run(name, done), (next) => DgenServer.reply(undefined, next)),
      Cast: (name, done) => Effect.map(run(name, done), (next) => DgenServer.noReply(next)),
      Lock: (_, done) => DgenServer.lock(done)
    }
  })
  const locked = Till.layerLocked({
    Lock: (name) =>
      Effect.succeed(
        DgenServer.update((done: ReadonlyArray<string>) =>
          Effect.map(run(name, done), (next) => DgenServer.noReply(next))
        )
      )
  })
  return Effect.provide(Till.start(behaviour, { ...options, tuid: ["Till"] }), locked)
}

type Server = Effect.Success<ReturnType<typeof start>>

/** `charge` counts the requests that have started. `pay` also counts the plain JavaScript before its request. */
const makeBank = () => {
  const counts = { runs: 0, charges: 0 }
  const request = async () => void counts.charges++
  const charge = Effect.promise(request)
  return { counts, request, charge, pay: Effect.andThen(Effect.sync(() => counts.runs++), charge) }
}

const read = Transaction.get(["key"])
const caught = (body: Body): Body => Effect.catchCause(body, () => Effect.void)
const otherTracer = () => Tracer.make({ span: (options) => new Tracer.NativeSpan(options) })

interface Charge extends Request.Request<void> {}

const HIDING_PLACES: Readonly<
  Record<string, (bank: ReturnType<typeof makeBank>, tenant: Context.Context<Tenant.Tenant>) => Body>
> = {
  "a promise": ({ charge }) => charge,
  "an ignored tryPromise": ({ request }) => Effect.ignore(Effect.tryPromise(request)),
  "a synchronous callback": ({ request }) => Effect.callback((resume) => resume(Effect.succeed(request()))),
  "a request": ({ request }) =>
    Effect.request(Request.of<Charge>()(), RequestResolver.fromFunction<Charge>(() => void request())),
  "a caught promise": ({ charge }) => caught(charge),
  "a caught promise between reads": ({ charge }) => Effect.all([read, caught(charge), Transaction.get(["other"])]),
  "a promise that becomes the declared error": ({ charge }) => Effect.catchCause(charge, () => Effect.fail("declined")),
  "a promise that is caught forever": ({ charge }) => Effect.forever(caught(charge)),
  "a child that is not joined": ({ charge }) => Effect.andThen(Effect.forkChild(charge), Effect.yieldNow),
  "a detached fiber": ({ charge }) => Effect.forkDetach(charge),
  "a detached fiber that reads first": ({ charge }) => Effect.forkDetach(Effect.andThen(read, charge)),
  "a detached fiber that sleeps first": ({ charge }) => Effect.forkDetach(Effect.delay(charge, "1 second")),
  "the loser of a race": ({ charge }) => Effect.race(charge, Effect.yieldNow),
  "a finalizer": ({ charge }) => Effect.scoped(Effect.addFinalizer(() => caught(charge) as Effect.Effect<void>)),
  "a stream": ({ charge }) => Stream.runDrain(Stream.mapEffect(Stream.make(1, 2), () => charge, { concurrency: 2 })),
  "a promise under another tracer": ({ charge }) => Effect.withTracer(caught(charge), otherTracer()),
  "a promise under a tracer's layer": ({ charge }) =>
    Effect.provide(Effect.forkDetach(charge), Layer.sync(Tracer.Tracer, otherTracer)),
  "a promise without tracing": ({ charge }) => Effect.withTracerEnabled(charge, false),
  "a caught callTx": ({ charge }) => caught(vault(caught(charge)).callTx("Open", undefined, { tuid: ["a"] })),
  "the init of a caught callTx": ({ charge }) =>
    caught(vault(Effect.void, charge).callTx("Open", undefined, { tuid: ["a"] })),
  "a promise after a callTx": ({ charge }) =>
    Effect.andThen(vault(read).callTx("Open", undefined, { tuid: ["a"] }), charge),
  "a caught transaction": ({ charge }, tenant) => caught(inTenant(tenant)(Tenant.transact(charge)))
}

const CONCURRENCY: Readonly<Record<string, Body>> = {
  forEach: Effect.forEach([1, 2, 3], (key) => Transaction.get([key]), { concurrency: 2 }),
  join: Effect.flatMap(Effect.forkChild(Effect.andThen(Effect.yieldNow, read)), Fiber.join),
  detached: Effect.forkDetach(read),
  deferred: Effect.flatMap(
    Deferred.make<unknown>(),
    (deferred) => Effect.andThen(Effect.forkDetach(Deferred.into(read, deferred)), Deferred.await(deferred))
  ),
  semaphore: Effect.flatMap(
    Semaphore.make(1),
    (lock) => Effect.forEach([1, 2], () => lock.withPermit(Effect.andThen(Effect.yieldNow, read)), { concurrency: 2 })
  ),
  queue: Effect.flatMap(
    Queue.bounded<number>(1),
    (queue) => Effect.all([Queue.offerAll(queue, [1, 2]), Queue.take(queue), Queue.take(queue)], { concurrency: 2 })
  ),
  race: Effect.race(Effect.never, read),
  timeout: Effect.timeout(Effect.andThen(Effect.yieldNow, read), "1 second"),
  stream: Stream.runDrain(Stream.mapEffect(Stream.make(1, 2), (key) => Transaction.get([key]), { concurrency: 2 })),
  tracer: Effect.withTracer(
    Effect.withSpan(vault(read).callTx("Open", undefined, { tuid: ["a"] }), "open"),
    otherTracer()
  )
}

const ROUTES: Readonly<Record<string, (server: Server) => Effect.Effect<unknown, unknown, Tenant.Tenant>>> = {
  "a cast": (server) => server.cast("Cast", "pay"),
  "an inline call": (server) => Effect.ignore(server.call("Call", "pay", { timeout: "1 second" })),
  "a timer": (server) => server.castLater("Cast", "pay", { delay: "1 second" }),
  "an update": (server) => server.cast("Lock", "pay")
}

const inspect = Effect.suspend(() => Tenant.transact(Admin.servers.get("Till", ["Till"])))
const failingMessage = Effect.map(
  until(inspect, ({ failingMessage }) => failingMessage?.lastError !== undefined),
  ({ failingMessage }) => failingMessage!
)
const deadLetters = Effect.map(Tenant.transact(Admin.deadLetters.list("Till", ["Till"])), ({ items }) => items)
const longAfter = Effect.andThen(Effect.sleep("40 seconds"), idle)
const untilState = (server: Server, expected: ReadonlyArray<string>) =>
  until(server.state, (state) => String(state) === String(expected))

storeSuite((name, backend) => {
  const live = makeTests(backend, "impureHandlers")

  describe(`${name}: impure handlers`, () => {
    for (const [place, makeBody] of Object.entries(HIDING_PLACES)) {
      live(
        `a handler with ${place} starts nothing, and its message is dead at once`,
        Effect.gen(function*() {
          const bank = makeBank()
          const server = yield* start(
            { pay: makeBody(bank, yield* Effect.context<Tenant.Tenant>()) },
            { deadLetterThreshold: 5 }
          )
          const error = yield* atOnce(Effect.flip(server.call("Call", "pay")))
          assert.deepInclude(error, { _tag: "DeadLettered", attempts: 1 })
          const advice = place === "a caught transaction" ? "remove Tenant.transact" : "move this work to an action"
          assert.include(String(error), advice)
          yield* server.call("Call", "next")
          yield* Effect.sleep("2 seconds")
          assert.deepStrictEqual([bank.counts.charges, yield* server.state], [0, ["next"]])
        })
      )
    }

    for (const end of ["returns", "throws"]) {
      live(
        `an async handler that ${end} is impure, so its message is dead after one run`,
        Effect.gen(function*() {
          const bank = makeBank()
          const pay = async () => {
            await bank.request()
            if (end === "throws") throw new Error("declined")
            return DgenServer.reply(undefined, ["pay"])
          }
          const handlers = { Call: pay, Cast: pay, Lock: pay } as never
          const behaviour = Till.behaviour({ init: Effect.succeed([]), handlers })
          const server = yield* Till.start(behaviour, { tuid: ["Till"], deadLetterThreshold: 5 }).pipe(
            Effect.provide(Till.layerLocked({ Lock: () => Effect.never }))
          )
          const error = yield* Effect.flip(server.call("Call", "pay"))
          assert.deepInclude(error, { _tag: "DeadLettered", attempts: 1 })
          assert.include(String(error), "move this work to an action")
          assert.strictEqual(bank.counts.charges, 1)
        })
      )
    }

    live(
      "a handler can use fibers, their coordination and a timeout around a read",
      Effect.gen(function*() {
        const server = yield* start(CONCURRENCY, { deadLetterThreshold: 1 })
        for (const kind of Object.keys(CONCURRENCY)) yield* server.call("Call", kind)
        assert.deepStrictEqual(yield* server.state, Object.keys(CONCURRENCY))
      })
    )

    live(
      "the context hook of the application's tracer runs in a handler, and does not disable the refusal",
      Effect.gen(function*() {
        const { charge, counts } = makeBank()
        const probe = Effect.sync(() => {})
        let sightings = 0
        const context: Tracer.Tracer["context"] = (primitive, fiber) => {
          if (Object.is(primitive, probe)) sightings++
          return primitive["~effect/Effect/evaluate"](fiber)
        }
        const call = Effect.flatMap(
          start({ pay: Effect.andThen(probe, charge) }, { deadLetterThreshold: 5 }),
          (server) => Effect.flip(server.call("Call", "pay"))
        )
        assert.propertyVal(yield* Effect.withTracer(call, { ...otherTracer(), context }), "_tag", "DeadLettered")
        assert.deepStrictEqual([sightings, counts.charges], [1, 0])
      })
    )

    for (const [route, send] of Object.entries(ROUTES)) {
      live(
        `each process tries the impure handler of ${route} once, and the process with the fix continues it`,
        Effect.gen(function*() {
          const { counts, pay } = makeBank()
          yield* Effect.scoped(Effect.gen(function*() {
            const server = yield* start({ pay })
            yield* send(server)
            yield* failingMessage
            yield* server.cast("Cast", "next")
            yield* longAfter
          }))
          assert.deepStrictEqual(counts, { runs: 1, charges: 0 })
          assert.include((yield* inspect).stuck, "crashing")
          assert.isUndefined((yield* failingMessage).nextRetryAt)
          yield* Effect.scoped(Effect.andThen(inTenant(yield* otherTenantLayer)(start({ pay })), longAfter))
          assert.deepStrictEqual(counts, { runs: 2, charges: 0 })
          const fixed = yield* inTenant(yield* otherTenantLayer)(start({}))
          yield* until(fixed.state, (state) => String(state?.toSorted()) === "next,pay")
        })
      )

      live(
        `with a threshold, the impure handler of ${route} runs once, and again when its dead letter is requeued`,
        Effect.gen(function*() {
          const { counts, pay } = makeBank()
          const bodies: Record<string, Body> = { pay }
          const server = yield* start(bodies, { deadLetterThreshold: 5 })
          yield* send(server)
          const [letter] = yield* until(deadLetters, (letters) => letters.length === 1)
          assert.deepStrictEqual([letter!.attempts, counts], [1, { runs: 1, charges: 0 }])
          bodies["pay"] = Effect.void
          yield* Tenant.transact(Admin.deadLetters.requeue("Till", ["Till"], letter!.id))
          yield* untilState(server, ["pay"])
        })
      )
    }

    for (const options of [{}, { consumeK: 4 }]) {
      live(
        `an impure message in the middle of a batch runs once, and those before it commit (${JSON.stringify(options)})`,
        Effect.gen(function*() {
          const { counts, pay } = makeBank()
          const server = yield* start({ pay }, options)
          yield* server.castAll([["Cast", "a"], ["Cast", "b"], ["Cast", "pay"], ["Cast", "c"]])
          yield* untilState(server, ["a", "b"])
          yield* longAfter
          assert.deepStrictEqual([counts, yield* server.state], [{ runs: 1, charges: 0 }, ["a", "b"]])
        })
      )
    }

    live(
      "each of several concurrent priority calls with an impure handler runs once, and the others succeed",
      Effect.gen(function*() {
        const { counts, pay } = makeBank()
        const server = yield* start({ pay })
        const calls = ["a", "b", "pay", "c", "pay"].map((name) => Effect.exit(server.priorityCall("Call", name)))
        const exits = yield* Effect.all(calls, { concurrency: "unbounded" })
        assert.deepStrictEqual(exits.map(Exit.isSuccess), [true, true, false, true, false])
        assert.deepStrictEqual(counts, { runs: 2, charges: 0 })
      })
    )

    live(
      "each retry by an operator runs an impure handler once more",
      Effect.gen(function*() {
        const { counts, pay } = makeBank()
        const bodies: Record<string, Body> = { pay }
        const server = yield* start(bodies)
        yield* server.cast("Cast", "pay")
        const retry = Tenant.transact(Admin.messages.retry("Till", ["Till"], (yield* failingMessage).id))
        yield* Effect.andThen(retry, longAfter)
        assert.deepStrictEqual(counts, { runs: 2, charges: 0 })
        bodies["pay"] = Effect.void
        yield* Effect.andThen(retry, untilState(server, ["pay"]))
      })
    )

    live(
      "an impure message is dead-lettered without another run after the store has refused the first record",
      Effect.gen(function*() {
        const { counts, pay } = makeBank()
        const full = new BackendError.BackendError({ reason: new BackendError.DiskFull({ message: "injected" }) })
        let refusals = 0
        const isRecord = commitWith("ImpureHandler")
        const tenant = yield* interceptedTenant({
          before: (request) => isRecord(request) && refusals++ === 0 ? Effect.fail(full) : Effect.void
        })
        const server = yield* inTenant(tenant)(start({ pay }, { deadLetterThreshold: 5 }))
        yield* server.cast("Cast", "pay")
        yield* until(deadLetters, (letters) => letters.length === 1)
        assert.deepStrictEqual([refusals, counts], [2, { runs: 1, charges: 0 }])
      })
    )

    live(
      "strict mode does not run an impure handler a second time",
      Effect.gen(function*() {
        const { counts, pay } = makeBank()
        const server = yield* Effect.provide(start({ pay }), StrictMode.layer)
        yield* Effect.andThen(server.cast("Cast", "pay"), failingMessage)
        assert.deepStrictEqual(counts, { runs: 1, charges: 0 })
      })
    )

    live(
      "a handler that is impure only if a stored key is absent succeeds, although a look-ahead guesses that",
      Effect.gen(function*() {
        const { charge, counts } = makeBank()
        const names = ["a", "b", "c", "d"]
        yield* Tenant.transact(Effect.forEach(names, (key) => Transaction.set([key], Uint8Array.of(1))))
        const unlessStored = (key: string) => Effect.flatMap(Transaction.get([key]), (value) => value ? read : charge)
        const bodies = Object.fromEntries(names.map((key) => [key, unlessStored(key)]))
        const server = yield* start(bodies, { consumeK: 4, deadLetterThreshold: 1 })
        yield* server.castAll(names.map((key) => ["Cast", key] as const))
        yield* untilState(server, names)
        assert.strictEqual(counts.charges, 0)
      })
    )

    live(
      "a projection with an impure handler starts nothing, and is not retried on its schedule",
      Effect.gen(function*() {
        const { counts, pay } = makeBank()
        yield* Layer.build(Vault.layerProjectionTx("pay", () => pay))
        yield* Tenant.transact(Vault.emitTx(1, { tuid: ["a"] }))
        yield* longAfter
        assert.deepStrictEqual(counts, { runs: 1, charges: 0 })
      })
    )

    live(
      "the impure init of a hosted server runs once for an inline call, also if idle servers are passivated at once",
      Effect.gen(function*() {
        const { counts, pay } = makeBank()
        const host = yield* Layer.build(Vault.layerHost(vault(Effect.void, pay), { maxResident: 0 }))
        const client = yield* Effect.provideContext(Vault.hosted({ tuid: ["a"] }), host)
        const call = Effect.flip(client.call("Open", undefined, { timeout: "1 second" }))
        yield* Effect.all([call, longAfter, call, longAfter])
        assert.deepStrictEqual(counts, { runs: 1, charges: 0 })
      })
    )
  })
})
