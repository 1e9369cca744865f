/** Finishes the work in flight of a fixture, on any backend. */
import { assert } from "@effect/vitest"
import { Cause, Clock, Effect, Exit, HashMap, Layer, Logger, Stream } from "effect"
import { Admin, type Backend, type BackendError, DgenWorkflow, Tenant } from "effect-dgen"
import type { Finding } from "../../../src/internal/tools/admin/check/finding.ts"
import { tracked } from "../../support/idle.ts"
import { withClockOffset } from "../../support/setClock.ts"
import { withVirtualTime } from "../../support/virtualTime.ts"
import * as Crashes from "./crashes.ts"
import { ADVICE } from "./fixtures.ts"
import * as Scenario from "./scenario.ts"

/** Two hours after the scenarios began. */
const NOW_MILLIS = 1_700_007_200_000

/** Polls once per second of virtual time. */
const eventually = <A, E, R>(read: Effect.Effect<A, E, R>, expected: unknown) =>
  Effect.andThen(Scenario.settle, read).pipe(
    Effect.repeat({ times: 300, while: (value) => JSON.stringify(value) !== JSON.stringify(expected) }),
    Effect.map((value) => assert.deepStrictEqual<unknown>(value, expected))
  )

const finishRunning = Effect.gen(function*() {
  const [emails, jobs] = [[], []] as [Array<string>, Array<string>]
  const record = (list: Array<string>, text: string) => Effect.sync(() => void list.push(text.slice(0, 8)))
  for (const type of [Scenario.Emails, Scenario.Reports]) {
    yield* Tenant.transact(type.setLeaseTimeout("10 seconds"))
    yield* Layer.build(type.layerWorker(({ data }) => record(jobs, data)))
  }
  yield* Layer.build(Scenario.orderHost((subject) => record(emails, subject), "10 seconds"))
  const counter = yield* Scenario.Counter.start(Scenario.counterBehaviour, { tuid: ["views", 1] })
  yield* Effect.gen(function*() {
    assert.strictEqual(yield* Scenario.Checkout.execute({ n: 2 }), 20)
    assert.strictEqual(yield* (yield* Scenario.openQueue).take(Effect.succeed), 42)
  }).pipe(Effect.provide([Scenario.workflowWorkers, Scenario.stores]))

  const [ada, locked] = [yield* Scenario.order("ada"), yield* Scenario.order("locked")]
  yield* eventually(Effect.sync(() => jobs.toSorted()), [
    "again",
    "hello",
    "second",
    "summary",
    "third",
    "xxxxxxxx"
  ])
  yield* eventually(Effect.succeed(emails), ["receipt", "survey", "xxxxxxxx"])
  yield* eventually(counter.state, 3)
  yield* eventually(Effect.map(ada.state, (state) => state?.lines.toSorted()), ["large ended", "reminder", "tea"])
  yield* eventually(Effect.map(locked.state, (state) => state?.lines.includes("tick")), true)
  assert.strictEqual(yield* ada.call("Echo", 100_000, { idempotencyKey: "long" }), Scenario.LARGE)
})

/** The first attempt of the retried tour must take over the message of the second, and send none. */
const finishTours = Effect.gen(function*() {
  const { Tour, usherHost } = Crashes
  const status = Effect.map(Scenario.transact(Admin.workflows.get("Tour", "1")), ({ status }) => status)
  yield* eventually(status, "suspended")
  assert.lengthOf((yield* Scenario.transact(Admin.servers.queue("Usher", ["side"]))).items, 1)
  const results = Effect.forEach([1, 2], (n) => Tour.execute({ n }))
  assert.deepStrictEqual(yield* Effect.provide(results, usherHost), ["asked", "left"])
}).pipe(Effect.provide(Crashes.tourWorker(false)))

/** A repeated charge gets the outcome of its original, and runs no locked handler. */
const finishCharges = Effect.gen(function*() {
  let charges = 0
  yield* Layer.build(Crashes.tillHost(() => void charges++))
  yield* Scenario.transact(Crashes.Till.castTx("Confirm", { tuid: ["main"] }))
  const outcomes = yield* Effect.forEach(["lost", "later"] as const, Crashes.chargeAtTill)
  assert.deepStrictEqual([outcomes, charges], [["DeadLettered", "paid"], 0])
})

const finishCrashed = Effect.gen(function*() {
  const parts: Array<number> = []
  const [users, guests] = [Crashes.makeUsers("User", true), Crashes.makeUsers("Guest", true)]
  yield* Layer.build(Crashes.Parts.layerWorker(({ id }) => Effect.sync(() => void parts.push(Number(id)))))
  yield* Effect.all([Layer.build(Crashes.boardHost), users.host, guests.host, users.set(2, "cy"), users.set(3, "di")])
  yield* Effect.gen(function*() {
    assert.strictEqual(yield* Crashes.Review.execute({ n: 1 }), "approved true")
    assert.strictEqual(yield* Effect.flip(Crashes.Review.execute({ n: 2 })), "rejected")
  }).pipe(Effect.provide(Crashes.reviewWorker))
  yield* Effect.gen(function*() {
    assert.strictEqual(yield* Crashes.Quote.execute({ n: 2 }), "old")
    assert.isTrue(Exit.hasInterrupts(yield* Effect.exit(Crashes.Quote.execute({ n: 1 }))))
  }).pipe(Effect.provide(Crashes.quoteWorker("price", "new")))
  yield* Effect.gen(function*() {
    yield* Scenario.transact(Admin.workflows.giveUp("Sale", "2"))
    for (const n of [1, 2]) {
      assert.strictEqual(yield* Effect.flip(Crashes.Sale.execute({ n })), "sold out")
      const { unsettled } = yield* Scenario.transact(Admin.workflows.get("Sale", String(n)))
      assert.deepStrictEqual(unsettled?.requests.map(({ name }) => name), ["charge"])
    }
  }).pipe(Effect.provide(Crashes.saleWorker))
  // Older fixtures have no execution with an ending.
  const { items } = yield* Scenario.transact(Admin.workflows.list())
  if (items.some(({ workflow }) => workflow === "Rental")) {
    let refunds = 0
    const worker = Crashes.rentalWorker(Effect.void, Effect.sync(() => void refunds++))
    const error = yield* Effect.provide(Effect.flip(Crashes.Rental.execute({ n: 1 })), worker)
    assert.deepStrictEqual([error, refunds], ["no licence", 1])
  }
  // Nor do they have places.
  if (items.some(({ workflow }) => workflow === "Booking")) {
    const { Booking, returned } = Crashes
    const begun: Array<number> = []
    yield* Effect.gen(function*() {
      assert.strictEqual((yield* Scenario.transact(Admin.workflows.get("Booking", "2"))).queued?.kind, "place")
      for (const n of [1, 2]) {
        yield* Scenario.transact(DgenWorkflow.completeTx(returned, { workflow: Booking, key: `${n}`, exit: Exit.void }))
        yield* Booking.execute({ n })
      }
    }).pipe(Effect.provide(Crashes.bookingWorker((n) => void begun.push(n))))
    assert.deepStrictEqual(begun, [2])
  }
  // Nor mailboxes.
  if (items.some(({ workflow }) => workflow === "Talk")) {
    const { sendToTalk, Talk, talkWorker } = Crashes
    assert.strictEqual(yield* sendToTalk("first", "taken"), "duplicate")
    assert.strictEqual((yield* Effect.flip(sendToTalk("first", "late")))._tag, "SendRefused")
    assert.strictEqual(yield* sendToTalk("go", "go"), "stored")
    assert.deepStrictEqual(yield* Effect.provide(Talk.execute({ n: 1 }), talkWorker), [
      "taken",
      "rest",
      "go",
      "waiting"
    ])
  }
  // Nor a carried call, or the idempotency records of messages that have taken the lock.
  if (items.some(({ workflow }) => workflow === "Tour")) yield* Effect.andThen(finishTours, finishCharges)
  // Nor calls to servers.
  if (items.some(({ workflow }) => workflow === "Visit")) {
    const { killBackDoor, Usher, usherHost, Visit, visitWorker } = Crashes
    yield* Effect.andThen(killBackDoor, Scenario.transact(Usher.castTx("Admit", { tuid: ["front"] })))
    const results = Effect.forEach([1, 2, 3], (n) => Effect.map(Visit.execute({ n }), (all) => [...new Set(all)]))
    assert.deepStrictEqual(yield* Effect.provide(results, [usherHost, visitWorker]), [
      ["asked", "admitted"],
      ["asked"],
      ["ServerKilled"]
    ])
  }
  yield* eventually(Effect.sync(() => parts.toSorted((a, b) => a - b)), Crashes.DEPENDENTS)
  yield* eventually(
    Effect.map(
      (yield* Crashes.board("main")).state,
      (state) => state && [state.cards, HashMap.toEntries(state.votes), state.labels]
    ),
    [[{ id: "b" }, { id: "a" }, { id: "c" }], [["a", 1]], { open: true }]
  )
  for (const [{ User }, expected] of [[users, ["ada", "bob", "cy", "di"]], [guests, ["eve"]]] as const) {
    const keys = Stream.runCollect(Stream.map(User.findAll("first"), ({ key }) => key[0]))
    yield* eventually(Effect.catchTag(keys, "IndexNotReady", () => Effect.succeed([])), expected)
  }
  // The long key and the pause.
  assert.strictEqual((yield* Crashes.copyTo("target")).rows, 2)
})

export const withAdvice = <A, E, R>(use: Effect.Effect<A, E, R>) =>
  Effect.catchCause(
    use,
    (cause) => Effect.die(new Error(`${ADVICE}. Using the fixture failed: ${Cause.pretty(cause)}`))
  )

/** Opens a store, runs `first`, and finishes the work of both scenarios. Their tenants must be consistent before and after. */
export const finish = (
  store: Layer.Layer<Backend.Backend, BackendError.BackendError>,
  first: Effect.Effect<unknown, unknown, Backend.Backend>,
  isExpected: (finding: Finding) => boolean = () => false
) => {
  const assertConsistent = Effect.map(
    Stream.runCollect(Admin.tenants.check()),
    (findings) => assert.deepStrictEqual(findings.filter((finding) => !isExpected(finding)), [])
  )
  const checked = <E, R>(path: ReadonlyArray<string>, work: Effect.Effect<void, E, R>) =>
    Effect.provide(
      assertConsistent.pipe(Effect.andThen(Effect.scoped(work)), Effect.andThen(assertConsistent)),
      Tenant.layer(path)
    )
  const program = Effect.all([first, checked(Scenario.PATH, finishRunning), checked(Crashes.PATH, finishCrashed)])
    .pipe(Effect.provide([tracked(store), Logger.layer([])]))
  return withVirtualTime(
    Effect.flatMap(Clock.currentTimeMillis, (now) => withClockOffset({ aheadMillis: NOW_MILLIS - now }, program)),
    "30 minutes"
  ).pipe(withAdvice)
}
