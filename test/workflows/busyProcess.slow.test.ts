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

/** Runs the orders. Returns how often one of them has read its execution without having anything to commit. */
const countSecondReads = (commitMillis: number, computeMillisOf: (n: number, step: string) => number) =>
  withVirtualTime(Clock.clockWith((virtual) => {
    const { clock, compute } = makeProcess(virtual, 1)
    let reads = 0
    const hook: CommitHook = ({ mutations }, commit) =>
      mutations.length > 0 ? Effect.delay(commit, commitMillis) : commit
    const { flush } = History.prototype
    const spy = vi.spyOn(History.prototype, "flush").mockImplementation(function(this: History, lease) {
      if (!this.hasStaged) reads++
      return flush.call(this, lease)
    })
    const work = (n: number, name: string) =>
      Activity.make({
        name,
        execute: Effect.sync(() => {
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
      Effect.map(() => reads)
    )
  }))

it.live("runs that always wait for the CPU rarely read again", () =>
  Effect.map(countSecondReads(1, () => 12), (reads) => assert.isBelow(reads, ORDERS)))

it.live("runs read again after each slow commit, also if they wait for the CPU", () =>
  Effect.map(countSecondReads(150, () => 12), (reads) => assert.strictEqual(reads, ORDERS * STEPS.length)))

it.live("runs read again after a single stall of their process", () =>
  Effect.map(
    countSecondReads(1, (n, step) => n === ORDERS / 2 && step === "pack" ? 500 : 0),
    (reads) => assert.isAbove(reads, 0)
  ))
