/** The body of `Tenant.transact` runs again after a conflict, so its side effects are refused before they start. */
import { assert, it } from "@effect/vitest"
import { Cache, Cause, Clock, Deferred, Effect, Exit, Fiber, Latch, Layer, Schema, type Scope, Tracer } from "effect"
import { type Backend, DgenServer, Jobs, Tenant, Transaction } from "effect-dgen"
import { TestClock } from "effect/testing"
import { DurableDeferred, Workflow } from "effect/workflow"
import { captureLogs } from "../../server/support.ts"
import { inOwnRuntime } from "../../support/ownRuntime.ts"
import { storeSuite } from "../../support/storeSuite.ts"

const { transact } = Tenant
const read = Transaction.get(["order"])
const write = Transaction.set(["order"], Uint8Array.of(1))
const tracer = Tracer.make({ span: (options) => new Tracer.NativeSpan(options) })

const Mails = Jobs.make("mails", { data: Schema.String })
const Order = Workflow.make("Order", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call({ success: Schema.Int, transactional: true }), Note: DgenServer.cast() }
}) {}

const counter = Counter.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (_, count) => Effect.as(Transaction.get(["count", count]), DgenServer.reply(count + 1, count + 1)),
    Note: (_, count) => DgenServer.noReply(count + 1)
  }
})

/** Asserts that a transaction which writes and then runs `effect` is refused, and has written nothing. */
const refusalOf = Effect.fnUntraced(function*(effect: Effect.Effect<unknown, unknown, Transaction.Transaction>) {
  const exit = yield* Effect.exit(transact(Effect.andThen(write, effect)))
  assert(Exit.isFailure(exit) && !Cause.hasFails(exit.cause))
  const defect = Cause.squash(exit.cause)
  assert(defect instanceof Tenant.SideEffectRefused)
  assert.isUndefined(yield* transact(read))
  return defect
})

storeSuite((store, backend) => {
  let tenantCount = 0
  const test = (
    title: string,
    body: (
      charge: Effect.Effect<unknown>,
      charges: Array<string>
    ) => Generator<Effect.Effect<any, unknown, Backend.Backend | Tenant.Tenant | Scope.Scope>, void, never>
  ) =>
    it.live(`${store}: ${title}`, () => {
      const charges: Array<string> = []
      return Effect.gen(() => body(Effect.promise(async () => charges.push("charge")), charges)).pipe(
        Effect.scoped,
        Effect.provide(Layer.provideMerge(Tenant.layer([`side effects ${tenantCount++}`]), backend))
      )
    })

  test("a promise in a transaction never starts, and nothing commits, however it is run", function*(charge, charges) {
    const logs = captureLogs()
    const bodies: Array<Effect.Effect<unknown, unknown, Transaction.Transaction>> = [
      charge,
      Effect.andThen(Transaction.get(["other"]), charge),
      Effect.andThen(Effect.sleep(1), charge),
      Effect.exit(charge),
      Effect.catchCause(charge, () => Effect.fail("another error")),
      Effect.ensuring(Effect.void, charge),
      Effect.timeout(charge, "1 minute"),
      Effect.all([read, Effect.exit(charge)], { concurrency: 2 }),
      Effect.forkChild(charge),
      Effect.forkDetach(charge),
      Effect.withTracer(charge, tracer),
      Effect.andThen(Effect.withTracer(Mails.add(1, "hello"), tracer), charge),
      Effect.andThen(counter.callTx("Add", undefined, { tuid: [1] }), charge),
      Effect.callback(() => void charges.push("callback"))
    ]
    for (const body of bodies) {
      assert.include(
        (yield* Effect.provide(refusalOf(body), logs.layer)).message,
        "a promise or a callback was refused"
      )
    }
    assert.deepStrictEqual(charges, [])
  })

  test("the refusal of a workflow's executionId or token names both", function*() {
    const token = DurableDeferred.tokenFromPayload(DurableDeferred.make("paid"), {
      workflow: Order,
      payload: { id: "a" }
    })
    for (const body of [Order.executionId({ id: "a" }), token]) {
      assert.match((yield* refusalOf(body)).message, /executionId and DurableDeferred.tokenFromPayload/)
    }
  })

  test("a refusal names the caller of Tenant.transact, and the function that has the promise", function*(charge) {
    const fetchRate = Effect.fn("fetchRate")(() => charge)
    const cache = yield* Cache.make<string, unknown>({ capacity: 1, lookup: () => fetchRate() })
    for (const body of [fetchRate(), Effect.exit(fetchRate()), Cache.get(cache, "rate")]) {
      const placeOrder = () => body.pipe(transact)
      const exit = yield* Effect.provide(Effect.exit(placeOrder()), captureLogs().layer)
      assert(Exit.isFailure(exit))
      assert.match(Cause.pretty(exit.cause), /at placeOrder .*sideEffects\.store\.test[^]*at fetchRate /)
    }
  })

  test("the refusal of a nested Tenant.transact says to remove the inner one, and points to it", function*() {
    const readOrder = () => transact(read)
    const refusal = yield* refusalOf(readOrder() as Effect.Effect<unknown, unknown>)
    assert.include(refusal.message, "Remove the inner Tenant.transact")
    assert.match(refusal.stack!.split("\n")[1]!, /at readOrder /)
    const Add = () => Effect.as(readOrder() as Effect.Effect<unknown>, DgenServer.reply(1, 1))
    const nesting = Counter.behaviour({ init: Effect.succeed(0), handlers: { Add, Note: () => DgenServer.noReply(0) } })
    const cause = yield* Effect.flip(Effect.sandbox(transact(nesting.callTx("Add", undefined, { tuid: [1] }))))
    assert.include(Cause.pretty(cause), "so remove Tenant.transact")
  })

  test("a cache does not keep the refusal of its lookup for later callers", function*(charge, charges) {
    const cache = yield* Cache.make<string, unknown>({ capacity: 1, lookup: () => charge })
    const lookups = [Cache.get(cache, "rate"), yield* Effect.cached(charge)]
    for (const lookup of lookups) {
      const handlers = {
        Add: () => Effect.as(lookup, DgenServer.reply(1, 1)),
        Note: () => DgenServer.noReply(0)
      }
      const impure = Counter.behaviour({ init: Effect.succeed(0), handlers })
      yield* Effect.provide(refusalOf(lookup), captureLogs().layer)
      assert.isTrue(Exit.hasDies(yield* Effect.exit(transact(impure.callTx("Add", undefined, { tuid: [1] })))))
      yield* lookup
    }
    assert.lengthOf(charges, 2)
  })

  test("a client's operation or another transaction in a transaction is refused, and has no effect", function*() {
    yield* Layer.build(Counter.layerHost(counter))
    const client = yield* Counter.client({ tuid: [1] })
    const nested = Effect.provideService(transact(write), Tenant.Tenant, yield* Tenant.Tenant)
    const operations = { call: client.call("Add"), cast: client.cast("Note"), "Tenant.transact": nested }
    for (const [name, operation] of Object.entries<Effect.Effect<unknown, unknown>>(operations)) {
      assert.strictEqual((yield* refusalOf(operation)).operation, name)
      assert.strictEqual((yield* refusalOf(Effect.exit(operation))).operation, name)
    }
    assert.strictEqual(yield* client.call("Add"), 1)
  })

  test("a transaction may sleep, time out, fork and call servers, and a promise may follow it", function*(charge, all) {
    const body = (tuid: number) =>
      Effect.gen(function*() {
        const before = yield* Clock.currentTimeMillis
        yield* Effect.sleep(5)
        assert.isAbove(yield* Clock.currentTimeMillis, before)
        yield* Effect.timeoutOption(Effect.never, 1)
        yield* Fiber.join(yield* Effect.forkChild(Effect.timeout(read, "1 minute")))
        yield* Effect.forEach([1, 2, 3], (id) => Mails.add([tuid, id], "hello"), { concurrency: 3 })
        yield* Effect.withSpan(counter.callTx("Add", undefined, { tuid: [tuid] }), "add")
        return yield* Counter.stateTx([tuid])
      })
    assert.strictEqual(yield* Effect.tap(transact(body(1)), charge), 1)
    assert.strictEqual(yield* Effect.withTracer(Effect.tap(transact(body(2)), charge), tracer), 1)
    yield* Effect.andThen(Effect.exit(transact(Effect.fail("no"))), charge)
    yield* Effect.ignore(Effect.timeout(Effect.onInterrupt(transact(Effect.never), () => charge), 5))
    assert.lengthOf(all, 4)
  })

  // On other stores, the TestClock waits seconds for the open transaction before it moves.
  if (store === "MemoryBackend") {
    test("a transaction may sleep on a TestClock", function*() {
      const isSleeping = Latch.makeUnsafe()
      yield* Effect.gen(function*() {
        const sleep = Effect.forkChild(Effect.sleep("1 second"), { startImmediately: true })
        const body = Effect.flatMap(Effect.tap(sleep, isSleeping.open), Fiber.join)
        const fiber = yield* Effect.forkChild(transact(body))
        yield* isSleeping.await
        yield* TestClock.adjust("1 second")
        yield* Fiber.join(fiber)
      }).pipe(Effect.provide(TestClock.layer()))
    })
  }

  test("a fiber that outlives the body has its side effect once, if its attempt has committed", function*(charge, all) {
    const rival = inOwnRuntime(transact(write), yield* Effect.context<Tenant.Tenant>())
    const proceed = Latch.makeUnsafe()
    const fibers: Array<Fiber.Fiber<unknown>> = []
    const fork = Effect.map(Effect.forkDetach(Effect.andThen(proceed.await, charge)), (fiber) => fibers.push(fiber))
    yield* transact(Effect.gen(function*() {
      yield* Effect.all([read, fork, write])
      if (fibers.length === 1) yield* rival
    }))
    yield* Effect.flip(transact(Effect.andThen(fork, Effect.fail("no"))))
    yield* proceed.open
    assert.deepStrictEqual((yield* Fiber.awaitAll(fibers)).map(Exit.isSuccess), [false, true, false])
    assert.lengthOf(all, 1)
  })

  test("the refusal of a forked fiber is logged, because the body may wait for that fiber's work", function*(charge) {
    const logs = captureLogs()
    const done = Deferred.makeUnsafe<void>()
    const fork = Effect.forkChild(Effect.andThen(charge, Deferred.succeed(done, undefined)))
    const body = Effect.andThen(fork, Effect.timeoutOption(Deferred.await(done), 5))
    yield* Effect.provide(refusalOf(body), logs.layer)
    assert.include(logs.lines.join(), "a promise or a callback was refused")
  })
})
