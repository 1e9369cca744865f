/** A process that runs the recipe for a wide fan-out: a root, its pages, and their children, which have one empty activity. */
import { Effect, Exit, Latch, Layer, Schema } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { setFlagsFromString } from "node:v8"
import { runInNewContext } from "node:vm"
import { startApplication } from "../support/library.ts"
import type { Usage } from "./benchmark.ts"

setFlagsFromString("--expose-gc")
const collectGarbage: () => void = runInNewContext("gc")

const PAGE_SIZE = 1_000
const WINDOW = 50

const Update = Workflow.make("Update", { payload: { device: Schema.Int }, idempotencyKey: ({ device }) => `${device}` })

const Tally = Schema.Struct({ after: Schema.NullOr(Schema.Int), done: Schema.Int, failed: Schema.Int })

const Page = Workflow.make("Page", { payload: Tally.fields, success: Tally, idempotencyKey: ({ after }) => `${after}` })

const Rollout = Workflow.make("Rollout", { payload: {}, success: Tally, idempotencyKey: () => "rollout" })

const RolloutWorker = Rollout.toLayer(Effect.fnUntraced(function*() {
  let tally: typeof Tally.Type = { after: null, done: 0, failed: 0 }
  do tally = yield* Page.execute(tally)
  while (tally.after !== null && tally.failed === 0)
  return tally
}))

const pageWorker = (children: number) =>
  Page.toLayer(Effect.fnUntraced(function*({ after, done, failed }) {
    const first = (after ?? 0) + 1
    const length = Math.min(PAGE_SIZE, children + 1 - first)
    const devices = yield* Activity.make({
      name: "list",
      success: Schema.Array(Schema.Int),
      execute: Effect.sync(() => Array.from({ length }, (_, index) => first + index))
    })
    const update = Effect.fnUntraced(function*(device: number) {
      if (failed > 0) return
      if (Exit.isSuccess(yield* Effect.exit(Update.execute({ device })))) done++
      else failed++
    })
    yield* Effect.forEach(devices, update, { concurrency: WINDOW, discard: true })
    return { after: devices.at(-1) ?? null, done, failed }
  }))

export const start = async ({ children, url }: { readonly children: number; readonly url: string }) => {
  const progress = { highest: 0, awaited: Infinity, reached: Latch.makeUnsafe() }
  const flash = (device: number) => {
    progress.highest = Math.max(progress.highest, device)
    if (progress.highest >= progress.awaited) progress.reached.openUnsafe()
  }
  const UpdateWorker = Update.toLayer(({ device }) =>
    Activity.make({ name: "flash", execute: Effect.sync(() => flash(device)) })
  )
  const workers = Layer.mergeAll(RolloutWorker, pageWorker(children), UpdateWorker)
  const runtime = await startApplication(url, Layer.provideMerge(workers, DgenWorkflow.layer()))

  const readUsage = (completed = 0): Usage => {
    collectGarbage()
    const { system, user } = process.cpuUsage()
    const { arrayBuffers, heapUsed } = process.memoryUsage()
    return { completed, failures: 0, cpuMillis: (system + user) / 1_000, heapBytes: heapUsed + arrayBuffers }
  }

  return {
    readUsage: () => readUsage(),
    /** Starts the rollout unless it exists, and waits until it has reached a device. */
    runUntil: async (device: number) => {
      progress.awaited = device
      progress.reached.closeUnsafe()
      flash(0)
      await runtime.runPromise(Effect.andThen(Rollout.execute({}, { discard: true }), progress.reached.await))
      return readUsage()
    },
    finish: async () => readUsage((await runtime.runPromise(Rollout.execute({}))).done),
    crash: () => {
      setTimeout(() => process.kill(process.pid, "SIGKILL"), 10)
      return readUsage()
    },
    countStored: async () => {
      const { items } = await runtime.runPromise(Tenant.transact(Admin.workflows.types({ workflow: Update._tag })))
      return { "succeeded children": items[0]!.counts.succeeded }
    }
  }
}
