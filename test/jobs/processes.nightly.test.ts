/** Tests the jobs of one SQLite file while their worker processes are repeatedly killed. */
import { assert, it } from "@effect/vitest"
import { Effect, Fiber } from "effect"
import { Jobs, Tenant, Transaction } from "effect-dgen"
import { type ChildProcess, spawn } from "node:child_process"
import * as path from "node:path"
import { skipUnless } from "../support/skipUnless.ts"
import { temporaryFolder } from "../support/temporary.ts"
import { until } from "../support/until.ts"
import { finishCountKey, layerStore, Work, Worker } from "./child.ts"
import { Crashing, POISON } from "./poisonChild.ts"

const { transact } = Tenant
const COUNT = 300
const KILLS = 5

const start = (filename: string, child = "child.ts"): ChildProcess =>
  spawn(process.execPath, [path.join(import.meta.dirname, child), filename], { stdio: ["pipe", "pipe", "inherit"] })

const ready = (process: ChildProcess) =>
  Effect.callback<void>((resume) => void process.stdout!.once("data", () => resume(Effect.void)))

const ended = (process: ChildProcess) =>
  Effect.callback<void>((resume) => void process.once("exit", () => resume(Effect.void)))

it.live(
  "no job is lost or finished twice when worker processes are killed",
  () => {
    const filename = path.join(temporaryFolder(), "killed.db")
    return Effect.gen(function*() {
      let added = 0
      const add = (count: number, hangs = false) =>
        transact(Effect.forEach(Array.from({ length: count }, () => added++), (n) => Work.add(n, { n, hangs })))
      for (let kill = 0; kill < KILLS; kill++) {
        const worker = start(filename)
        yield* ready(worker)
        // Varies the number of jobs, so that the worker is killed at a different point among its commits each time.
        yield* Effect.forEach(Array.from({ length: COUNT / KILLS / 10 + kill % 3 }), () => add(kill % 3 === 0 ? 7 : 10))
        // At least one job is running at the kill, even if all others have finished.
        yield* add(1, true)
        yield* until(transact(Work.getState(added - 1)), (state) => state !== "pending")
        const end = yield* Effect.forkChild(ended(worker), { startImmediately: true })
        worker.kill("SIGKILL")
        yield* Fiber.join(end)
      }
      yield* add(1)
      // The last worker runs in this process.
      yield* Effect.provide(
        Effect.gen(function*() {
          for (let n = 0; n < added; n++) {
            yield* Effect.scoped(
              Effect.flatMap(Work.subscribe(n), (subscription) => Jobs.wait(subscription, { state: "finished" }))
            )
          }
        }),
        Worker
      )
      const counts = yield* transact(Work.counts)
      assert.deepInclude(counts, { pending: 0, running: 0, finished: added, dead: 0 })
      // The kills interrupted running jobs.
      const { items } = yield* transact(Work.list({ limit: 1_000 }))
      assert.isTrue(items.some(({ attempts }) => attempts > 1))
      for (let n = 0; n < added; n++) {
        assert.strictEqual((yield* transact(Transaction.get(finishCountKey(n))))?.[0], 1, `job ${n}`)
      }
    }).pipe(Effect.provide(layerStore(filename)))
  },
  120_000
)

it.live(
  "a job that kills every process that runs it becomes dead, and the jobs that ran with it finish",
  () => {
    const filename = path.join(temporaryFolder(), "poison.db")
    const COUNT = 9
    return Effect.gen(function*() {
      skipUnless("signals")
      yield* transact(Effect.forEach(Array.from({ length: COUNT }, (_, n) => n), (n) => Crashing.add(n, { n })))
      let crashes = 0
      for (;;) {
        const worker = start(filename, "poisonChild.ts")
        yield* ended(worker)
        if (worker.signalCode === "SIGKILL") crashes++
        else {
          assert.strictEqual(worker.exitCode, 0)
          break
        }
      }
      assert.strictEqual(crashes, 3)
      assert.deepStrictEqual(
        yield* transact(Crashing.counts),
        { pending: 0, due: 0, delayed: 0, running: 0, finished: COUNT - 1, dead: 1 }
      )
      assert.strictEqual(yield* transact(Crashing.getState(POISON)), "dead")
    }).pipe(Effect.provide(layerStore(filename)))
  },
  120_000
)
