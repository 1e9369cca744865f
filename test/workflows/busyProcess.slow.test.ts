/** Tests when a run reads its execution again before an activity, in a process whose runs wait for the CPU. */
import { assert, it, vi } from "@effect/vitest"
import { Array, Clock, Effect, Layer, Schema } from "effect"
import { Backend, DgenWorkflow, MemoryBackend, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { History } from "../../src/internal/workflows/run/history.ts"
import { type CommitHook, interceptCommits } from "../support/commits.ts"
import { makeProcess } from "../support/computingProcess.ts"
import { withVirtualTime } from "../support/virtualTime.ts"

const ORDERS = 24
const STEPS = ["reserve", "charge", "pack", "ship"]

const Order = Workflow.make("Order", { payload: { n: Schema.Int }, idempotencyKey: ({ n }) => String(n) })

type ComputeMillisOf = (n: number, step: string) => number

/** A step that has begun, or a `"read"` of an execution that has nothing to commit. */
interface Event {
  readonly n: number
  readonly name: string
}

/** Runs the orders at once, and returns their events. */
const runOrders = (commitMillis: number, computeMillisOf: ComputeMillisOf) =>
  withVirtualTime(Clock.clockWith((virtual) => {
    const { clock, compute } = makeProcess(virtual, 1)
    const events: Array<Event> = []
    const hook: CommitHook = ({ mutations }, commit) =>
      mutations.length > 0 ? Effect.delay(commit, commitMillis) : commit
    const { flush } = History.prototype
    const spy = vi.spyOn(History.prototype, "flush").mockImplementation(function(this: History, lease) {
      if (!this.hasStaged) events.push({ n: (this.payload!.value as { readonly n: number }).n, name: "read" })
      return flush.call(this, lease)
    })
    const work = (n: number, name: string) =>
      Activity.make({
        name,
        execute: Effect.sync(() => {
          events.push({ n, name })
          for (let millis = 0; millis < computeMillisOf(n, name); millis++) compute()
        })
      })
    const layer = Order.toLayer(({ n }) => Effect.forEach(STEPS, (name) => work(n, name), { discard: true })).pipe(
      Layer.provideMerge(DgenWorkflow.layer()),
      Layer.provideMerge(Tenant.layer(["busy"])),
      Layer.provide(
        Layer.effect(Backend.Backend, Effect.map(Backend.Backend, (store) => interceptCommits(store, hook)))
      ),
      Layer.provide(MemoryBackend.layer)
    )
    return Effect.forEach(Array.range(1, ORDERS), (n) => Order.execute({ n }), { concurrency: "unbounded" }).pipe(
      Effect.delay("1 second"),
      Effect.provide(layer),
      Effect.provideService(Clock.Clock, clock),
      Effect.ensuring(Effect.sync(() => spy.mockRestore())),
      Effect.as(events)
    )
  }))

const isRead = ({ name }: Event) => name === "read"

const countSecondReads = (commitMillis: number, computeMillisOf: ComputeMillisOf) =>
  Effect.map(runOrders(commitMillis, computeMillisOf), (events) => events.filter(isRead).length)

it.live("runs that always wait for the CPU rarely read again", () =>
  Effect.map(countSecondReads(1, () => 12), (reads) => assert.isBelow(reads, ORDERS)))

it.live("runs read again after each slow commit, also if they wait for the CPU", () =>
  Effect.map(countSecondReads(150, () => 12), (reads) => assert.strictEqual(reads, ORDERS * STEPS.length)))

it.live("runs read again after a single stall of their process", () =>
  Effect.map(
    countSecondReads(1, (n, step) => n === ORDERS / 2 && step === "pack" ? 500 : 0),
    (reads) => assert.isAbove(reads, 0)
  ))

it.live("a run that has not begun reads again after a single stall, in which it may have lost its lease", () =>
  Effect.map(runOrders(1, (n, step) => n === 5 && step === "reserve" ? 5_000 : 12), (events) => {
    const later = events.slice(events.findIndex(({ n, name }) => n === 5 && name === "reserve") + 1)
    const firstEvents = Array.dedupeWith(later, (a, b) => a.n === b.n)
    assert.isNotEmpty(later.filter(({ name }) => name === "reserve"))
    assert.deepStrictEqual(firstEvents.filter(({ name }) => name === "reserve"), [])
  }))
